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


def test_committed_page_equals_generated_page():
    assert PAGE.read_text(encoding="utf-8") == render(), "run: make generate"


def test_section_of_each_command_lists_all_its_options():
    page = render()
    for name, command in _leaf_commands(main):
        remainder = page.split(f"## {name}\n")[1]
        section = remainder.split("\n##")[0]
        listed = re.findall(r"`(?:-\w, )?(--[\w-]+)", section)
        options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
        expected = [max(option.opts, key=len) for option in options]
        assert sorted(listed) == sorted(expected), name
