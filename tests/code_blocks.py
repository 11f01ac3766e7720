"""Reads the manual's code blocks, whose long commands and long lines of output are wrapped to fit the page."""

import re

MAX_COLUMNS = 80
"""What the manual's site shows of a code block in a window of 1,280 pixels."""
MAX_FIRST_LINE_COLUMNS = 78
"""The copy button covers the end of a block's first line."""


def join_continuations(commands: str) -> str:
    """Return shell commands with each continued command on one line."""
    return re.sub(r" \\\n *", " ", commands)


def find_missing_lines(documented: str, printed: str, ignore: str = r"[\d.─ ]+") -> list[str]:
    """Return the lines of a page's sample output that were not printed.

    Text that matches ``ignore`` may differ. Consecutive lines may also be the parts of one wide printed line.
    """
    variable = re.compile(ignore)
    printed_lines = {variable.sub("", line) for line in printed.splitlines()}
    wide_lines = {variable.sub("", line) for line in printed.splitlines() if len(line) > MAX_FIRST_LINE_COLUMNS}

    lines = documented.splitlines()
    compared = [variable.sub("", line) for line in lines]
    found = {index for index, line in enumerate(compared) if line in printed_lines}
    for start in range(len(lines)):
        for end in range(start + 2, len(lines) + 1):
            if "".join(compared[start:end]) in wide_lines:
                found.update(range(start, end))
    return [line for index, line in enumerate(lines) if index not in found]
