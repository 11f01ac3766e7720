"""Reports what a plug-in raises in ``check`` and ``simulate``: one line, and the traceback as the error's note.

A traceback can quote rows. It is printed at the site, and is no part of a message that the node may get.
"""

import contextlib
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType

from appliance.common.errors import ApplianceError, OperatorError
from appliance.trainer.loading.import_errors import convert_import_error
from appliance.trainer.programs.echo import LineEcho
from appliance.trainer.programs.failures import advise, causes


@contextlib.contextmanager
def task_errors(summary: str, code_dir: Path | None) -> Iterator[None]:
    """Convert an unexpected exception to an OperatorError that begins with ``summary``. See ``print_traceback``."""
    try:
        yield
    except ApplianceError as error:
        _note_traceback(error, find_code_exception(error, code_dir), code_dir)
        raise
    except ImportError as error:
        converted = convert_import_error(error)
        _note_traceback(converted, find_code_exception(error, code_dir), code_dir)
        raise converted from None
    except (Exception, SystemExit) as error:  # a plug-in may raise anything
        first_line, _, _ = str(error).partition("\n")
        location = _error_location(error, code_dir)
        if isinstance(error, MemoryError) and not location:
            raise
        converted = OperatorError(f"{summary}: {type(error).__name__}: {first_line}{location}{advise(error)}")
        _note_traceback(converted, error, code_dir)
        raise converted from None


def print_traceback(error: ApplianceError, label: str = "") -> None:
    """Print the traceback that ``task_errors`` has added to an error, if it has one."""
    echo = LineEcho(label)
    for note in getattr(error, "__notes__", ()):
        echo.write(note.encode(errors="replace"))
    echo.finish()


def find_code_exception(error: BaseException, code_dir: Path | None) -> BaseException | None:
    """Return the error or its cause that has passed through the site's own code; None if none has.

    This project's own errors don't count, because their messages say enough.
    """
    for cause in causes(error):
        if not isinstance(cause, ApplianceError) and _error_location(cause, code_dir):
            return cause
    return None


def _note_traceback(error: ApplianceError, cause: BaseException | None, code_dir: Path | None) -> None:
    if cause is not None:
        error.add_note(format_traceback(cause, code_dir))


def format_traceback(cause: BaseException, code_dir: Path | None) -> str:
    """Format an exception from its first frame in the site's own code, with paths relative to ``code_dir``."""
    frames = _first_frame_in(code_dir, cause) or cause.__traceback__
    text = "".join(traceback.format_exception(type(cause), cause, frames))
    if code_dir is not None:
        text = text.replace(f'"{code_dir.absolute()}/', '"')
    return text


def _first_frame_in(code_dir: Path | None, error: BaseException) -> TracebackType | None:
    frames = error.__traceback__
    while frames is not None and not _is_in(code_dir, frames.tb_frame.f_code.co_filename):
        frames = frames.tb_next
    return frames


def _error_location(error: BaseException, code_dir: Path | None) -> str:
    """Return the file and line of the innermost frame in the site's own code, or "" if there is none."""
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if _is_in(code_dir, frame.filename):
            return f" ({Path(frame.filename).name}, line {frame.lineno})"
    return ""


def _is_in(code_dir: Path | None, file: str) -> bool:
    is_file = not file.startswith("<")  # unlike "<frozen importlib._bootstrap>"
    return is_file and code_dir is not None and code_dir.absolute() in Path(file).absolute().parents
