"""How a bundle's code has failed. Other sites learn the exception's type and the line, but never its message.

A site's own interpreter imports this module, so it needs only the standard library.
"""

import traceback
from pathlib import Path
from typing import NamedTuple, cast, get_args

from appliance.common.data_problems import ExceptionType

_MAX_CAUSES = 20
_MAX_TEXT_LENGTH = 800


class Failure(NamedTuple):
    """Why and where a bundle's code has failed.

    Attributes:
        text: may quote the site's data, and stays at the site.
        exception: the built-in type that other sites may learn; None if the failure was no exception.
        file, line: the innermost frame in the bundle, by its relative path; empty and 0 if there is none.
    """

    text: str
    exception: ExceptionType | None = None
    file: str = ""
    line: int = 0

    def __str__(self) -> str:
        if not self.file:
            return self.text
        return f"{self.text} ({self.file}, line {self.line})"


def locate_failure(error: BaseException, folder: Path) -> Failure:
    """Describe the first exception in the chain of causes that passed through the code in ``folder``.

    If none did, describe ``error`` without a location.
    """
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if cause is None:
            break

        frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(cause.__traceback__)]
        if isinstance(cause, SyntaxError):  # its location is not in the traceback
            frames.append((cause.filename or "", cause.lineno or 0))

        for file, line in reversed(frames):
            path = Path(file)
            if path.is_relative_to(folder):
                relative_path = path.relative_to(folder).as_posix()
                return _describe(cause, file=relative_path, line=line or 0)
        cause = cause.__cause__ or cause.__context__
    return _describe(error, file="", line=0)


def _describe(error: BaseException, file: str, line: int) -> Failure:
    name = type(error).__name__
    if isinstance(error, SyntaxError) and file:
        text = f"{name}: {error.msg}"  # the full message would repeat the location
    else:
        text = f"{name}: {error}"
    return Failure(text=text[:_MAX_TEXT_LENGTH], exception=_shareable_type(error), file=file, line=line)


def _shareable_type(error: BaseException) -> ExceptionType:
    """Return the name of the error's most specific built-in class that other sites may learn."""
    for base in type(error).__mro__:
        if base.__module__ == "builtins" and base.__name__ in get_args(ExceptionType):
            return cast(ExceptionType, base.__name__)
    return "Exception"
