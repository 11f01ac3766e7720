"""The reference of the commands is current and complete."""

import re
from collections.abc import Iterator

import click

from appliance.cli.main import main
from docs.generate_commands import PAGE, render


def _leaf_commands(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if command is None or command.hidden:
            continue
        if isinstance(command, click.Group):
            yield from _leaf_commands(command, f"{prefix}{name} ")
        else:
            yield prefix + name, command


def _flags(command: click.Command) -> set[str]:
    options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
    return {max(option.opts, key=len) for option in options}


def _section(page: str, name: str) -> str:
    return page.split(f"## {name}\n")[1].split("\n##", maxsplit=1)[0]


def test_committed_page_equals_generated_page():
    assert PAGE.read_text(encoding="utf-8") == render(), "run: make generate"


def test_section_of_each_command_lists_all_its_options():
    page = render()
    for name, command in _leaf_commands(main):
        listed = re.findall(r"`(?:-\w, )?(--[\w-]+)", _section(page, name))
        assert set(listed) - {"--config"} == _flags(command) - {"--config"}, name


def test_page_names_exactly_the_commands_without_config():
    sentence = render().split("Every command takes `--config`, except ")[1].splitlines()[0]
    exceptions = re.findall(r"`(.+?)`", sentence)
    for name, command in _leaf_commands(main):
        is_exception = name in exceptions or name.split()[0] in exceptions
        assert is_exception == ("--config" not in _flags(command)), name


def test_section_of_each_command_names_its_arguments():
    page = render()
    for name, command in _leaf_commands(main):
        _, *arguments = command.collect_usage_pieces(click.Context(command))
        assert " ".join(arguments) in _section(page, name), name
