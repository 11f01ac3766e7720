"""Every command and option shown in the documentation exists."""

import re
import shlex
from pathlib import Path

import click
import pytest

from appliance.cli.main import main

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", ROOT / "ansible" / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES = [page for page in PAGES if page.stem not in {"commands", "problems"}]  # generated, with placeholders
COMMAND_PATTERN = re.compile(r"(?<![\w.-])(?<!-aG )(?<!lib/)p2pfl-node ((?:--)?[a-z](?:'[^'`\n]*'|[^`\n|;&>])*)")


def _first_unknown_word(words: list[str]) -> str:
    """Return the first word of a command line that is an unknown command or option; empty if there is none."""
    command: click.Command = main
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        name, *words = words
        subcommand = command.get_command(click.Context(command), name)
        if subcommand is None:
            return name
        command = subcommand
    options = {option for parameter in command.params for option in (*parameter.opts, *parameter.secondary_opts)}
    return next((word for word in words if word.startswith("--") and word not in {*options, "--help", "--version"}), "")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_commands_and_options_in_docs_exist(page: Path) -> None:
    """Only code blocks and inline code are checked: in prose, the program's name does not start a command."""
    code = "\n".join(re.findall(r"^```.*?^```|`[^`]+`", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL))
    code = code.replace("\\\n", "")
    commands = [shlex.split(command, comments=True) for command in COMMAND_PATTERN.findall(code)]
    assert [words for words in commands if _first_unknown_word(words)] == []
