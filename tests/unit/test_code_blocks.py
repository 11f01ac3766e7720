"""The stories accept wrapped commands and output, and nothing else that differs."""

import pytest

from tests.code_blocks import find_missing_lines, join_continuations

START = "started the study cases; it waits for the approval of 3 sites:"
END = "budapest, long-beach and switzerland"
PRINTED = f"version 7 is ready\n{START} {END}\n"


def test_continued_command_is_joined():
    assert join_continuations("init a \\\n    --nodes 3\nstatus\n") == "init a --nodes 3\nstatus\n"


def test_wide_line_may_be_wrapped_and_numbers_may_differ():
    assert find_missing_lines(f"version 8 is ready\n{START}\n{END}\n", PRINTED) == []


@pytest.mark.parametrize("lines", [[START], [END, START], [START, "budapest"], ["version 7", "is ready"]])
def test_partial_reordered_or_needlessly_wrapped_line_is_missing(lines):
    assert find_missing_lines("\n".join(lines), PRINTED) == lines
