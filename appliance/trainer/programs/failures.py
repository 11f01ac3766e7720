"""How a bundle's code has failed. Other sites learn the exception's type and the line, but never its message.

A site's own interpreter imports this module, so it needs only the standard library.
"""

import contextlib
import os
import subprocess
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, cast, get_args

from appliance.common.data_problems import SITE_EXCEPTIONS, ExceptionType
from appliance.common.errors import CODE_FAILED, ENVIRONMENT_FAILED, MissingPackageError, OperatorError
from appliance.system.private_process import UPGRADE_STEP, is_private_process

_MAX_CAUSES = 20
_MAX_TEXT_LENGTH = 800
_DOWNLOAD_ERRORS = frozenset(
    {
        "ConnectError",
        "ConnectTimeout",
        "LocalEntryNotFoundError",
        "MaxRetryError",
        "OfflineModeIsEnabled",
        "URLError",
        "gaierror",
    }
)
"""The classes are recognized by name, because their libraries may be absent."""
_DOWNLOAD_TEXTS = (
    "a site's trainer has no network",
    "couldn't connect to",
    "couldn't reach",
    "download=true",
    "error downloading",
    "offlinemodeisenabled",
)
"""Some libraries raise a general exception, and drop its cause."""
_DEVICE_OR_DATA_TEXTS = (
    "busy or unavailable",
    "dataset not found",
    "no cuda gpus",
    "no nvidia driver",
    "not compiled with cuda",
    "num_samples=0",
    "out of memory",
)
"""PyTorch and torchvision raise a general exception for a missing device or dataset."""
_DOWNLOAD_ADVICE = (
    "the code tries to download, but a trainer works offline. Run the download once on a machine with a network, and "
    "copy the cache to this site. Then name it under [data.NAME] in node.toml, as "
    'environment = { HF_HOME = "/var/lib/p2pfl-trainer/huggingface" } (the trainer must be able to write there) or '
    'links = { "data" = "/srv/data" }, and run p2pfl-node reload'
)
_LINK_ADVICE = (
    "if the code reads this path from the site's data, add "
    'links = {{ "{name}" = "/srv/..." }} under [data.NAME] in node.toml, and run p2pfl-node reload'
)
_EMPTY_DATASET_ADVICE = "a dataset is empty at this site, so check its path, and the code's filters and split"
_DIRECTORY_ADVICE = "if the code writes this file, it must create {directory} first, in its own working directory"
_DEBUGGER_ADVICE = "breakpoint() works only under p2pfl-node check on a terminal (docs/reference/running-code.md)"
_CONFINEMENT_ADVICE = (
    "a study's code can't open other studies' files or any other dataset, nor create a file in a directory above "
    "these. It can write in its working directory "
    "(docs/reference/running-code.md#confinement)"
)
_DATABASE_ADVICE = (
    "SQLite creates files beside a database, in WAL mode even to read it. If that directory also holds another dataset "
    "or the node's state, move the database to a directory of its own, and make that the dataset's path "
    "(docs/reference/running-code.md#confinement)"
)
_PRIVATE_ADVICE = f"a private script can't open its dataset. If this one tries to, {UPGRADE_STEP}"
_DENIED_DATABASE_TEXTS = ("attempt to write a readonly database", "unable to open database file")
_MAX_NAME_LENGTH = 200


class Failure(NamedTuple):
    """Why and where a bundle's code has failed.

    Attributes:
        text: may quote the site's data, and stays at the site.
        exception: the built-in type that other sites may learn; None if the failure was no exception.
        file, line: the innermost frame in the bundle, by its relative path; empty and 0 if there is none.
        kind: as in ``OperatorError``.
        traceback: may quote the site's data, and leaves the site only if its operator releases it. It may be empty.
    """

    text: str
    exception: ExceptionType | None = None
    file: str = ""
    line: int = 0
    kind: str = OperatorError.kind
    traceback: str = ""

    def __str__(self) -> str:
        if not self.file:
            return self.text
        return f"{self.text} ({self.file}, line {self.line})"

    def to_error(self, prefix: str = "", suffix: str = "") -> OperatorError:
        """Return an error with this text, whose type tells a command which remedy applies."""
        if self.exception == "ModuleNotFoundError":
            return MissingPackageError(f"{prefix}{self}{suffix}")
        return OperatorError(f"{prefix}{self}{suffix}", kind=self.kind)


def locate_failure(error: BaseException, folder: Path) -> Failure:
    """Describe the first exception in the chain of causes that passed through the code in ``folder``.

    If none did, describe ``error`` without a location.
    """
    advice = advise(error)
    for cause in causes(error):
        frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(cause.__traceback__)]
        if isinstance(cause, SyntaxError):  # its location is not in the traceback
            frames.append((cause.filename or "", cause.lineno or 0))

        for file, line in reversed(frames):
            path = Path(file)
            if path.is_relative_to(folder):
                relative_path = path.relative_to(folder).as_posix()
                return _describe(cause, advice, file=relative_path, line=line or 0)
    return _describe(error, advice, file="", line=0)


def advise(error: BaseException) -> str:
    """Return the remedy for a failed download, missing data, a denied file, or a debugger, after "; "; otherwise ""."""
    if _is_debugger_quit(error) and not os.isatty(0):
        return f"; {_DEBUGGER_ADVICE}"

    if any(map(_is_download_error, causes(error))):
        return f"; {_DOWNLOAD_ADVICE}"

    if is_private_process() and any(map(_may_seek_dataset, causes(error))):
        return f"; {_PRIVATE_ADVICE}"

    for cause in causes(error):
        if "num_samples=0" in str(cause):  # from the sampler of a DataLoader
            return f"; {_EMPTY_DATASET_ADVICE}"
        if name := _find_missing_relative_file(cause):
            return _advise_on_file(name[:_MAX_NAME_LENGTH])
        if isinstance(cause, PermissionError) and cause.filename is not None:
            return f"; {_CONFINEMENT_ADVICE}"
        if any(text in str(cause) for text in _DENIED_DATABASE_TEXTS):
            return f"; {_DATABASE_ADVICE}"
    return ""


def _is_debugger_quit(error: BaseException) -> bool:
    if isinstance(error, SystemExit):  # from Python 3.14, pdb calls sys.exit
        modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__)]
        return modules[-1:] == ["pdb"]
    return type(error).__name__ == "BdbQuit"


def failure_kind(error: BaseException) -> str:
    """Return the ``OperatorError.kind`` for an exception of a study's code, by the exceptions that led to it."""
    for cause in causes(error):
        if isinstance(cause, OperatorError):
            if cause.kind != OperatorError.kind:
                return cause.kind
        elif _depends_on_site(cause):
            return ENVIRONMENT_FAILED
    return CODE_FAILED


def _depends_on_site(error: BaseException) -> bool:
    if _shareable_type(error) in SITE_EXCEPTIONS or _is_download_error(error):
        return True
    text = str(error).lower()
    return any(sign in text for sign in _DEVICE_OR_DATA_TEXTS)


def causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error, and then each exception that led to it."""
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if cause is None:
            return
        yield cause
        cause = cause.__cause__ or cause.__context__


def _may_seek_dataset(error: BaseException) -> bool:
    if isinstance(error, KeyError):
        return error.args == ("P2PFL_DATA",)
    return isinstance(error, FileNotFoundError | PermissionError)


def _advise_on_file(name: str) -> str:
    advice = "; " + _LINK_ADVICE.format(name=name)
    directory = Path(name).parent
    if not os.path.isdir(directory):  # the error does not say whether the code reads or writes
        advice += "; " + _DIRECTORY_ADVICE.format(directory=f"{directory}/")
    return advice


def _is_download_error(error: BaseException) -> bool:
    if any(base.__name__ in _DOWNLOAD_ERRORS for base in type(error).__mro__):
        return True
    text = str(error).lower()
    return any(sign in text for sign in _DOWNLOAD_TEXTS)


def _find_missing_relative_file(error: BaseException) -> str:
    """Return the name of the file that is missing in the working directory, or "" for any other error."""
    if not isinstance(error, FileNotFoundError):
        return ""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    if subprocess.__file__ in files[-1:]:  # a missing command
        return ""

    if error.filename is None:  # as from NumPy, which has the name only in its message
        words = [word.strip("'\"") for word in str(error).split()]
        return "" if any(word.startswith("/") for word in words) else "NAME"

    path = Path(str(error.filename))
    with contextlib.suppress(ValueError, OSError):  # it is relative already, or lies elsewhere
        path = path.relative_to(Path.cwd())
    if path.is_absolute() or ".." in path.parts:
        return ""
    return str(path)


def _describe(error: BaseException, advice: str, file: str, line: int) -> Failure:
    name = type(error).__name__
    if isinstance(error, SyntaxError) and file:
        text = f"{name}: {error.msg}"  # the full message would repeat the location
    elif name == "ChildFailedError":  # its message is a table of ranks
        text = f"{name}: a worker of torchrun has failed, and the program's output has the cause"
    else:
        text = f"{name}: {_without_traceback(str(error))}"
    text = text[: _MAX_TEXT_LENGTH - len(advice)] + advice
    return Failure(text=text, exception=_shareable_type(error), file=file, line=line, kind=failure_kind(error))


def _without_traceback(message: str) -> str:
    """Return the first and the last line of a message that quotes a traceback, as that of a DataLoader does."""
    if "Traceback (most recent call last)" not in message:
        return message
    lines = message.strip().splitlines()
    return f"{lines[0]} {lines[-1]}"


def _shareable_type(error: BaseException) -> ExceptionType:
    """Return the name of the error's most specific built-in class that other sites may learn."""
    for base in type(error).__mro__:
        if base.__module__ == "builtins" and base.__name__ in get_args(ExceptionType):
            return cast(ExceptionType, base.__name__)
    return "Exception"
