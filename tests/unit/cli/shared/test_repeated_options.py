"""No command silently takes the last of several values of an option."""

import shlex

import click
import pytest

from appliance.cli.main import main


def walk(command, path):
    yield path, command
    if isinstance(command, click.Group):
        for name in command.list_commands(None):
            yield from walk(command.get_command(None, name), f"{path} {name}")


COMMANDS = dict(walk(main, "p2pfl-node"))


@pytest.mark.parametrize("path", COMMANDS)
def test_repeated_option_with_one_value_is_rejected(path):
    command = COMMANDS[path]
    for option in command.params:
        if not isinstance(option, click.Option) or option.multiple or option.count or option.is_flag:
            continue

        values = ["1"] * option.nargs
        with pytest.raises(click.BadOptionUsage) as caught:
            command.make_context(path, [option.opts[0], *values, option.opts[-1], *values])
        assert caught.value.option_name in option.opts


def test_lists_flags_and_arguments_of_a_script_may_repeat(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        (tmp_path / name).mkdir()
    (tmp_path / "train.py").touch()

    words = shlex.split("train.py --data a --data b --alone --alone --rounds 2 -- --rounds 3 --rounds 4")
    assert COMMANDS["p2pfl-node simulate"].make_context("simulate", words).params["rounds"] == 2
