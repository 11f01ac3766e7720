"""What ``study new --bundle`` overwrites, and what a reviewer sees of a hostile bundle."""

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.cli.study.code import _diff
from appliance.cli.study.hidden_text import hidden_text_warnings
from appliance.protocol.bundle import Bundle


def new(source, *options):
    return CliRunner().invoke(main, ["study", "new", "a", "--bundle", source, "--task", "train.py", *options])


@pytest.mark.parametrize("source", ["src", "a.bundle"])
def test_force_replaces_only_an_unchanged_copy(tmp_path, monkeypatch, source):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "train.py").write_text("")
    assert [new("src").exit_code, new("src").exit_code, new("src", "--force").exit_code] == [0, 1, 0]
    (tmp_path / "a.bundle" / "notes.md").write_text("mine")
    assert new(source, "--force").exit_code == 1
    assert (tmp_path / "a.bundle" / "notes.md").read_text() == "mine"


def test_diff_shows_every_change_as_python_reads_it_and_escapes_it():
    old = {"a.py": "x = 1\n", "ends.py": "y\n", "gone.py": ""}
    new = {"a.py": "x = 1\n# note\rimport os\x1b[2K\u202e\n", "ends.py": "y\r\n", "empty.py": ""}
    lines = [*_diff(old, new)]
    assert all(line.isprintable() for line in lines)
    assert "+import os\\x1b[2K\\u202e" in lines
    assert [line.split()[1] for line in lines if line.startswith("==>")] == [
        "a.py:",
        "empty.py:",
        "ends.py:",
        "gone.py:",
    ]
    assert [text.split()[0] for text in hidden_text_warnings(Bundle(new))] == ["a.py"]
