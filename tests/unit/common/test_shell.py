import os
import subprocess
from pathlib import Path

import pytest

from appliance.common.shell import format_command

WORDS = [">50K", "not paid", "", "it's", '"a"', "$HOME", "`id`", "*", "~", "#a", "a;b", "a\\n", "{a,b}", "!x", "größe"]
UNPRINTABLE_WORDS = ["a\nb", "\x1b[0m7", "it's\t\\", "10\u00a0kg", os.fsdecode(b"\xff.csv")]


@pytest.mark.parametrize(
    ("shell", "words"), [("sh", WORDS), pytest.param("bash", WORDS + UNPRINTABLE_WORDS, marks=pytest.mark.slow)]
)
def test_shell_reads_the_same_words(shell, words, tmp_path):
    command = format_command(["printf", "%s\\0", *words])

    output = subprocess.run([shell, "-c", command], cwd=tmp_path, capture_output=True, check=True).stdout

    assert command.isprintable()
    assert os.fsdecode(output).split("\0")[:-1] == words


def test_placeholders_numbers_and_plain_paths_are_not_quoted():
    assert format_command(["new", "NAME", "--rounds", 3, Path("a/b.toml")]) == "new NAME --rounds 3 a/b.toml"
