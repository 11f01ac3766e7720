"""The help shows every command and option, and its examples are valid command lines."""

import re
import shlex
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.cli.study.new_options import NewOptions, validate_options

MAX_UNGROUPED = 8


def _visible(group):
    return [name for name in group.list_commands(None) if not group.get_command(None, name).hidden]


def _walk(command, path):
    yield path, command
    if isinstance(command, click.Group):
        for name in _visible(command):
            yield from _walk(command.get_command(None, name), f"{path} {name}")


COMMANDS = dict(_walk(main, "p2pfl-node"))
WITH_EXAMPLES = [path for path, command in COMMANDS.items() if command.examples]


@pytest.fixture
def _example_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    for name in "abc":
        (tmp_path / name).mkdir()


def _help(path):
    _, *words = path.split()
    result = CliRunner().invoke(main, [*words, "--help"], prog_name="p2pfl-node", terminal_width=78)
    assert result.exit_code == 0, result.output
    return result.stdout


def _entries(command):
    """Return the names of a command's visible options and subcommands."""
    options = [each for each in command.params if isinstance(each, click.Option)]
    names = [option.opts[0] for option in options if not option.hidden]
    if isinstance(command, click.Group):
        names += _visible(command)
    return names


def _printed_examples(path):
    """Return the words after the program's name in each example, as a user would copy them."""
    block = re.search(r"^Examples?:\n(.*?)^\S", _help(path), re.MULTILINE | re.DOTALL)[1]
    script = block.replace("\\\n", "")
    return [shlex.split(line) for line in re.findall(r"p2pfl-node ([^|\n]*)", script)]


def _parse(words):
    command = main
    while isinstance(command, click.Group):
        name, *words = words
        command = command.get_command(None, name)
    return command.make_context(name, words)


@pytest.mark.parametrize("path", COMMANDS)
def test_help_has_a_row_for_every_option_and_subcommand(path):
    text = _help(path)
    for name in [*_entries(COMMANDS[path]), "--help"]:
        row = rf"^  (-\w, )?{name}( \S+){{0,2}}(  |$)"
        assert re.search(row, text, re.MULTILINE), name


@pytest.mark.parametrize("path", COMMANDS)
def test_help_fits_in_80_columns(path):
    assert [line for line in _help(path).splitlines() if len(line) > 80] == []


def test_long_lists_have_sections():
    for path, command in COMMANDS.items():
        grouped = {name for section in command.sections for name in section.names}
        ungrouped = set(_entries(command)) - grouped
        assert len(ungrouped) <= MAX_UNGROUPED, path


def test_main_commands_have_examples():
    rare = ("p2pfl-node experiment ", "p2pfl-node member guard", "p2pfl-node member finalize")
    for path, command in COMMANDS.items():
        if not isinstance(command, click.Group) and not path.startswith(rare):
            assert command.examples, path


@pytest.mark.usefixtures("_example_files")
@pytest.mark.parametrize("path", WITH_EXAMPLES)
def test_printed_examples_parse(path):
    examples = _printed_examples(path)
    assert len(examples) == len(COMMANDS[path].examples)

    for words in examples:
        assert shlex.join(["p2pfl-node", *words]).startswith(path)
        _parse(words)


@pytest.mark.usefixtures("_example_files")
def test_examples_of_study_new_combine_options_validly():
    for words in _printed_examples("p2pfl-node study new"):
        has_images = any(word.startswith("images:") for word in words)
        with _parse(words) as context:
            options = NewOptions.parse(context.params)
            validate_options(options, has_images=has_images)


def test_help_of_one_command_imports_no_other_group():
    command = [sys.executable, "-X", "importtime", "-m", "p2pfl_node", "status", "--help"]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "appliance.cli.shared.help_layout" in result.stderr
    assert not re.search(r"appliance\.cli\.(study|member|model)\b", result.stderr)
