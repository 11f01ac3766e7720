"""The warnings among the lines of a report on a table. They are strings, because ``Task.notes`` holds strings."""

from pathlib import Path

from appliance.common.data_problems import DataProblem


class GuessWarning(str):
    """A table's warning of a guess that can change any cell. Every command that reads the table must show it."""


class WarningLine(str):
    """A line that is a warning. ``file`` is set if it begins with a file's name."""

    file: Path | None = None
    problem: DataProblem | None = None
    is_guess: bool = False
    mismatch: str = ""
    """For a column that matches a study poorly, the warning without its prefix."""


def warning_line(text: str, problem: DataProblem | None = None) -> WarningLine:
    """Return a report's line that warns of ``text``."""
    line = WarningLine(f"WARNING: {text}")
    line.problem = problem
    line.is_guess = isinstance(text, GuessWarning)
    return line


def with_file(warning: WarningLine, file: Path) -> WarningLine:
    """Return a warning with a file's name before it. The result has no ``problem``."""
    line = WarningLine(f"{file}: {warning}")
    line.file = file
    line.is_guess = warning.is_guess
    return line
