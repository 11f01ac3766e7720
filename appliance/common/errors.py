"""The errors of the product: one root class, and below it a class for each possible culprit."""

import errno


class ApplianceError(Exception):
    """Root of every error that this package raises on purpose."""


class OperatorError(ApplianceError):
    """Something that the person who runs the node can mend; its text is one plain sentence that says how."""


class NodeGoneError(OperatorError):
    """The node does not answer: it is being started again, or does not run."""


class ConfigurationError(OperatorError, ValueError):
    """A configuration file that can't be used; the text names the file, the key and what is allowed."""


class PrivacyError(OperatorError):
    """A site may tell nothing more about its rows: their privacy budget is spent, or the study has none."""


class StateError(OperatorError, OSError):
    """A state folder that can't be read or written, or whose content is damaged; the text names the file."""


class DiskFullError(StateError):
    """A state folder's disk or quota is full. The error ends by itself when somebody frees space."""

    @staticmethod
    def is_cause_of(error: OSError) -> bool:
        """Tell whether a system's error means a full disk or quota."""
        return error.errno in (errno.ENOSPC, errno.EDQUOT)


class RemoteError(ApplianceError, ValueError):
    """A peer sent something that breaks the protocol.

    Attributes:
        reason: what was wrong, in words that may be logged (never content of the message).
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason
