"""Reports what a plug-in raises in ``check`` and ``simulate`` as one line, with its place in the site's own code."""

import contextlib
import traceback
from collections.abc import Iterator
from pathlib import Path

from appliance.common.errors import ApplianceError, OperatorError
from appliance.trainer.loading.import_errors import describe_import_error
from appliance.trainer.programs.failures import advise


@contextlib.contextmanager
def task_errors(summary: str, code_dir: Path | None) -> Iterator[None]:
    """Convert an unexpected exception to an OperatorError that begins with ``summary``."""
    try:
        yield
    except ApplianceError:
        raise
    except ImportError as error:
        raise OperatorError(describe_import_error(error)) from None
    except (Exception, SystemExit) as error:  # a plug-in may raise anything
        first_line, _, _ = str(error).partition("\n")
        location = _error_location(error, code_dir)
        if isinstance(error, MemoryError) and not location:
            raise
        raise OperatorError(f"{summary}: {type(error).__name__}: {first_line}{location}{advise(error)}") from None


def _error_location(error: BaseException, code_dir: Path | None) -> str:
    """Return the file and line of the innermost frame in the site's own code, or "" if there is none."""
    if code_dir is None:
        return ""

    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        file = Path(frame.filename)
        if code_dir.absolute() in file.absolute().parents:
            return f" ({file.name}, line {frame.lineno})"
    return ""
