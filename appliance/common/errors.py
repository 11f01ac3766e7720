"""The exception hierarchy: one root class, with subclasses by the source of the fault."""

import errno
import json
import sys
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Self

from appliance.common.shell import Word, format_command

PYTHON_REMEDY = "install the package, or name an interpreter that has it with --python"
UNLISTED_PACKAGE_REMEDY = (
    "if the study does not list the package, its author must add it with --package PACKAGE, in study amend NAME or "
    "study new NAME --from FILE"
)

# The kinds that have no class of their own.
CODE_FAILED = "code"
"""A study's code has raised an exception or has crashed, and only other code can correct that."""
ENVIRONMENT_FAILED = "environment"
"""A study's code lacks a file, a package, a device or memory, which the site can correct."""
TRAINING_DIVERGED = "diverged"
TABLE_TOO_LARGE_KIND = "table-too-large"
ROUND_IS_OPEN = "round-open"
"""Another study's round is open, so the request may be repeated."""
SEVERAL_STUDIES = "several-studies"
"""A command names no study, and the cluster has several that it could mean."""

ERROR_HEADER = "P2pfl-Error"
"""The HTTP header with an error's fields. The response's body has the message."""
_MAX_HEADER_LENGTH = 8000
_PREPARE_COMMAND = ("p2pfl-node", "study", "prepare")


class ApplianceError(Exception):
    """Base class of all errors that this package raises deliberately."""


class ErrorFields(NamedTuple):
    """The fields of an ``OperatorError``, as they are sent to another process."""

    cause: str
    kind: str = "other"
    remedy: str = ""
    command: tuple[str, ...] = ()


class OperatorError(ApplianceError):
    """An error that the user or the node's operator can fix. Its message joins the cause, the remedy and the command.

    ```python
    try:
        node.stop("digits")
    except OperatorError as error:
        print(error.kind, error.cause, error.remedy)
    ```

    Attributes:
        cause: what is wrong, and where. Its wording may change in any release.
        kind: a stable identifier for programs, such as ``node-gone`` or ``disk-full``. Most errors have ``other``.
        remedy: what to do. It is empty if the cause says so already, or if no remedy is known.
        command: the words of a command that applies the remedy, or an empty tuple.
        os_errno: the ``errno`` of the operating system's error that has led to this one, or None.
    """

    kind = "other"

    def __init__(self, cause: object = "", *, kind: str = "", remedy: str = "", command: Iterable[Word] = ()) -> None:
        fields = ErrorFields(cause=str(cause), kind=kind or self.kind, remedy=remedy, command=tuple(map(str, command)))
        super().__init__(_format_message(fields))
        self.cause, self.kind, self.remedy, self.command = fields
        self.os_errno = _handled_errno()

    @classmethod
    def from_fields(cls, fields: ErrorFields) -> Self:
        """Return the error that another process has sent."""
        return cls(fields.cause, kind=fields.kind, remedy=fields.remedy, command=fields.command)

    @property
    def fields(self) -> ErrorFields:
        """The cause, the kind, the remedy and the command."""
        return ErrorFields(cause=self.cause, kind=self.kind, remedy=self.remedy, command=self.command)

    def with_context(self, context: object) -> Self:
        """Return a copy whose cause begins with a context, such as a file's or a site's name."""
        return self.with_cause(f"{context}: {self.cause}")

    def with_cause(self, cause: str) -> Self:
        """Return a copy with another cause."""
        return self._copy(self.fields._replace(cause=cause))

    def with_remedy(self, remedy: str, command: Iterable[Word] = ()) -> Self:
        """Return a copy with another remedy and command."""
        return self._copy(self.fields._replace(remedy=remedy, command=tuple(map(str, command))))

    def with_further_remedy(self, remedy: str) -> Self:
        """Return a copy that has a remedy after its own. The command moves into the text of the first remedy."""
        remedies = _join_clauses(_format_remedy(self.fields), remedy)
        return self.with_remedy(remedies)

    def is_about(self, path: object) -> bool:
        """Return whether the cause names a path. That does not depend on its wording."""
        return str(path) in self.cause

    def with_original_paths(self, original: str, copy: str) -> Self:
        """Return this error about a temporary copy with the paths of the original, which the operator can find."""
        cause = self.cause.replace(copy, original)
        remedy = self.remedy.replace(copy, original)
        return self._copy(self.fields._replace(cause=cause, remedy=remedy))

    def _copy(self, fields: ErrorFields) -> Self:
        error = type(self).__new__(type(self))  # a subclass's constructor may have other parameters
        vars(error).update(vars(self))
        error.cause, error.kind, error.remedy, error.command = fields
        error.args = (_format_message(fields),)

        error.__cause__ = self.__cause__
        error.__context__ = self.__context__
        error.__suppress_context__ = self.__suppress_context__
        return error.with_traceback(self.__traceback__)


class TrackerError(OperatorError):
    """An experiment tracker has failed. A later export may succeed."""

    kind = "tracker"


class NodeGoneError(OperatorError):
    """The node is not running, is restarting, or has not responded in time.

    The methods ``draft``, ``report``, ``export`` and ``predict`` of ``Node`` raise a plain ``OperatorError`` instead.
    """

    kind = "node-gone"


class ConfigurationError(OperatorError, ValueError):
    """An invalid configuration file. The message names the file, the key and the allowed values."""

    kind = "configuration"


class MissingPackageError(OperatorError):
    """A study's code needs a package that its interpreter lacks, or has in another version than the study pins."""

    kind = "missing-package"


class PinnedFilesError(OperatorError):
    """A file of ``task.files`` is missing, unreadable, or has another digest. None of the study's code has run."""

    kind = "pinned-files"


class NoStepError(OperatorError):
    """A site's training has not stepped the model, so the site is absent from that round."""

    kind = "no-step"


class PrivacyError(OperatorError):
    """A site may release nothing more about its rows: their privacy budget is spent, or the study has no budget."""

    kind = "privacy"


class UnaccountedError(PrivacyError):
    """A study's code reports an epsilon that a budget can't accept. Nothing is spent, so others see a failed task."""

    kind = "unaccounted"


class StateError(OperatorError, OSError):
    """The state directory is unreadable, unwritable or corrupt. The message names the file."""

    kind = "state"


class DiskFullError(StateError):
    """The state directory's disk or quota is full. The condition clears when space is freed."""

    kind = "disk-full"

    @staticmethod
    def is_cause_of(error: OSError) -> bool:
        """Return whether an OS error indicates a full disk or an exceeded quota."""
        return error.errno in (errno.ENOSPC, errno.EDQUOT)


class TrainerDiskFullError(OperatorError):
    """The trainer has reported a full disk. Other sites see a failed task, so it is no ``DiskFullError``."""

    kind = DiskFullError.kind


class RemoteError(ApplianceError, ValueError):
    """A peer sent data that violates the protocol.

    Attributes:
        reason: a description that is safe to log; it never quotes the message.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def combine_errors(errors: Sequence[OperatorError]) -> OperatorError:
    """Return one error for several. It ends with the last that has a command, and has that error's class and kind."""
    main = next((error for error in reversed(errors) if error.command), errors[-1])
    causes = [str(error) for error in errors if error is not main]
    causes.append(main.cause)

    combined = main.with_cause("; ".join(causes))
    combined.__notes__ = []  # a traceback is printed with its own error
    return combined


def prepare_command(study: Word = "NAME", *options: Word) -> list[Word]:
    """Return the words of ``study prepare`` for a study's name or file."""
    return [*_PREPARE_COMMAND, study, *options]


def with_study_to_prepare(error: OperatorError, study: Word) -> OperatorError:
    """Return the error with a study's name or file in its command, if that is ``study prepare``."""
    length = len(_PREPARE_COMMAND)
    if error.command[:length] != _PREPARE_COMMAND:
        return error

    options = error.command[length + 1 :]
    return error.with_remedy(error.remedy, prepare_command(study, *options))


def error_headers(error: OperatorError) -> dict[str, str]:
    """Return the HTTP headers that carry an error's fields. Of a very long error, they carry only the kind."""
    value = json.dumps(error.fields._asdict())
    if len(value) > _MAX_HEADER_LENGTH:
        value = json.dumps({"kind": error.kind})
    return {ERROR_HEADER: value}


def parse_error_header(header: str | None, message: str) -> ErrorFields:
    """Return the fields of the node's HTTP error. If the header lacks the cause, that is the whole ``message``."""
    values = json.loads(header or "{}")
    return ErrorFields(
        cause=values.get("cause", message),
        kind=values.get("kind", ""),
        remedy=values.get("remedy", ""),
        command=tuple(values.get("command", ())),
    )


def _handled_errno() -> int | None:
    """Return the ``errno`` behind the exception that is being handled. Unlike ``__context__``, it can be sent."""
    handled = sys.exception()
    if isinstance(handled, OperatorError):
        return handled.os_errno
    return handled.errno if isinstance(handled, OSError) else None


def _format_message(fields: ErrorFields) -> str:
    return _join_clauses(fields.cause, _format_remedy(fields))


def _format_remedy(fields: ErrorFields) -> str:
    parts = [fields.remedy, format_command(fields.command)]
    return ": ".join(filter(None, parts))


def _join_clauses(first: str, second: str) -> str:
    are_sentences = first.endswith(".") and second[:1].isupper()  # a path may end with a full stop too
    separator = " " if are_sentences else "; "
    return separator.join(filter(None, [first, second]))
