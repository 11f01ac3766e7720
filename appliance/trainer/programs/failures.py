"""How a bundle's code has failed. Other sites learn the exception's type and the line, but never its message.

A site's own interpreter imports this module, so it needs only the standard library.
"""

import traceback
from pathlib import Path
from typing import NamedTuple, cast, get_args

from appliance.common.data_problems import ExceptionType

_MAX_CAUSES = 20


class Failure(NamedTuple):
    """
    Attributes:
        text: may quote the site's data, and stays at the site.
        file, line: the innermost frame in the bundle, by its relative path; empty and 0 if there is none.
    """

    text: str
    exception: ExceptionType | None = None
    file: str = ""
    line: int = 0

    def __str__(self) -> str:
        return self.text + (f" ({self.file}, line {self.line})" if self.file else "")


def locate_failure(error: BaseException, folder: Path) -> Failure:
    """Describe the first of an exception and its causes that passed through the code in ``folder``."""
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if cause is None:
            break
        frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(cause.__traceback__)]
        frames += [(cause.filename or "", cause.lineno or 0)] if isinstance(cause, SyntaxError) else []
        for file, line in reversed(frames):
            if Path(file).is_relative_to(folder):
                return _describe(cause, Path(file).relative_to(folder).as_posix(), line or 0)
        cause = cause.__cause__ or cause.__context__
    return _describe(error, "", 0)


def _describe(error: BaseException, file: str, line: int) -> Failure:
    names = (each.__name__ for each in type(error).__mro__ if each.__module__ == "builtins")
    allowed = next((name for name in names if name in get_args(ExceptionType)), "Exception")
    message = error.msg if isinstance(error, SyntaxError) and file else error
    return Failure(f"{type(error).__name__}: {message}"[:800], cast(ExceptionType, allowed), file, line)
