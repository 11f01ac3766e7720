"""The exception hierarchy: one root class, with subclasses by the source of the fault."""

import errno

PYTHON_REMEDY = "install the package, or name an interpreter that has it with --python"
UNLISTED_PACKAGE_REMEDY = (
    "if the study does not list the package, its author must add it with study new NAME --from FILE --package PACKAGE"
)
PREPARE_FILES_REMEDY = "get the files from the study's author, and run p2pfl-node study prepare NAME --weights DIR"


class ApplianceError(Exception):
    """Base class of all errors that this package raises deliberately."""


class OperatorError(ApplianceError):
    """An error that the user or the node's operator can fix. Its message names the cause and the remedy.

    ```python
    try:
        node.stop("digits")
    except OperatorError as error:
        print(error)
    ```
    """


class TrackerError(OperatorError):
    """An experiment tracker has failed. A later export may succeed."""


class NodeGoneError(OperatorError):
    """The node is not running, is restarting, or has not responded in time.

    The methods ``draft``, ``report``, ``export`` and ``predict`` of ``Node`` raise a plain ``OperatorError`` instead.
    """


class ConfigurationError(OperatorError, ValueError):
    """An invalid configuration file. The message names the file, the key and the allowed values."""


class MissingPackageError(OperatorError):
    """A study's code needs a package that its interpreter lacks, or has in another version than the study pins."""


class PinnedFilesError(OperatorError):
    """A file of ``task.files`` is missing, unreadable, or has another digest. None of the study's code has run."""


class PrivacyError(OperatorError):
    """A site may release nothing more about its rows: their privacy budget is spent, or the study has no budget."""


class UnaccountedError(PrivacyError):
    """A study's code reports an epsilon that a budget can't accept. Nothing is spent, so others see a failed task."""


class StateError(OperatorError, OSError):
    """The state directory is unreadable, unwritable or corrupt. The message names the file."""

    def with_original_paths(self, original: str, copy: str) -> "StateError":
        """Return this error about a temporary copy with the paths of the original, which the operator can find."""
        return StateError(str(self).replace(copy, original))


class DiskFullError(StateError):
    """The state directory's disk or quota is full. The condition clears when space is freed."""

    PHRASE = "the disk is full"
    """Part of the site API: a trainer reports this error to its node as a text with these words."""

    @staticmethod
    def is_cause_of(error: OSError) -> bool:
        """Return whether an OS error indicates a full disk or an exceeded quota."""
        return error.errno in (errno.ENOSPC, errno.EDQUOT)


class TrainerDiskFullError(OperatorError):
    """The trainer has reported a full disk. Other sites see a failed task, so it is no ``DiskFullError``."""


class RemoteError(ApplianceError, ValueError):
    """A peer sent data that violates the protocol.

    Attributes:
        reason: a description that is safe to log; it never quotes the message.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason
