"""Generates the man page and the bash completion from the click command definitions.

Usage: manual.py MANUAL COMPLETION   (the RPM's build calls it)
"""

import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from appliance import __version__
from appliance.cli.main import main as root
from appliance.cli.shared.help_layout import Command

PROGRAM = "p2pfl-node"
FILES = {
    "/etc/p2pfl-node/node.toml": "The configuration.",
    "/etc/p2pfl-node/pki": "The node's certificate and private key, and the CA certificate.",
    "/etc/sysconfig/p2pfl-trainer": "Selects a different Python for the trainer.",
    "/var/lib/p2pfl-node": "The node's state, including all models.",
    "/var/lib/p2pfl-trainer": "The trainer's state, and the default location for data.",
}
COMPLETION = """\
# Completes the commands and options of p2pfl-node.
_p2pfl_node() {
    local -A offered=(
@OFFERED@
    )
    local current=${COMP_WORDS[COMP_CWORD]} previous=${COMP_WORDS[COMP_CWORD - 1]} command=p2pfl-node word words
    for word in "${COMP_WORDS[@]:1:COMP_CWORD - 1}"; do
        [[ $word = -* || -z ${offered["$command $word"]+known} ]] || command+=" $word"
    done
    words=${offered["$command $previous"]-}
    [[ $previous = -* && -n $words ]] || words=${offered[$command]}
    COMPREPLY=($(compgen -W "$words" -- "$current"))
}
complete -o default -F _p2pfl_node p2pfl-node
"""

ClickInfo = dict[str, Any]
"""The result of click's ``to_info_dict`` for a command or a parameter."""


def main() -> None:
    """Write both files."""
    manual, completion = map(Path, sys.argv[1:])
    commands = list(_commands(PROGRAM, root))
    manual.write_text("\n".join(_page(commands)) + "\n")
    offered = "\n".join(f'        ["{name}"]="{words}"' for name, words in _completions(commands))
    completion.write_text(COMPLETION.replace("@OFFERED@", offered))


def _commands(name: str, command: click.Command) -> Iterator[tuple[str, ClickInfo]]:
    context = click.Context(command, info_name=name)
    _, *arguments = command.collect_usage_pieces(context)
    info = command.to_info_dict(context)
    info["usage"] = " ".join([name.removeprefix(PROGRAM).strip(), *arguments])
    info["command"] = command
    yield name, info

    if isinstance(command, click.Group):
        for part in command.list_commands(context):
            if inner := command.get_command(context, part):
                yield from _commands(f"{name} {part}", inner)


def _visible_params(command: ClickInfo) -> Iterator[ClickInfo]:
    return (each for each in command["params"] if not each.get("hidden"))


def _page(commands: list[tuple[str, ClickInfo]]) -> Iterator[str]:
    """Yield the lines of the man page, in man(7) format."""
    (_, first), *others = commands
    summary, *description = _paragraphs(first["help"])
    yield f'.TH P2PFL-NODE 1 "" "p2pfl-node {__version__}"'
    yield from (".SH NAME", rf"p2pfl\-node \- {summary.rstrip('.')}")
    yield from (".SH SYNOPSIS", r".B p2pfl\-node", r"\fICOMMAND\fR [\fIOPTIONS\fR]")
    yield from (".SH DESCRIPTION", *description, ".SH COMMANDS")
    for _, command in others:
        if "commands" not in command:
            yield f'.SS "{_escape_roff(command["usage"])}"'
            yield "\n.PP\n".join(_paragraphs(command["help"]))
            yield from _examples(command["command"])
            yield from _options(command["command"])
    yield ".SH FILES"
    for path, text in FILES.items():
        yield from (".TP", rf"\fI{_escape_roff(path)}\fR", text)


def _examples(command: Command) -> Iterator[str]:
    if not command.examples:
        return

    yield from (".PP", ".nf")
    for line in command.example_lines():
        yield _escape_roff(line).replace("'", r"\(aq")  # roff may print a curly quote, which no shell accepts
    yield ".fi"


def _options(command: Command) -> Iterator[str]:
    context = click.Context(command, help_option_names=[])
    for section, rows in command.help_sections(context):
        if command.sections:
            yield from (".PP", rf"\fI{_escape_roff(section.title)}\fR")
        if section.text:
            yield from (".PP", _escape_roff(section.text))
        for usage, text in rows:
            yield from (".TP", rf"\fB{_escape_roff(usage)}\fR", _escape_roff(text))


def _paragraphs(text: str | None) -> list[str]:
    return [
        _escape_roff(" ".join(part.split())) for part in textwrap.dedent(text or "").replace("\b", "").split("\n\n")
    ]


def _escape_roff(text: str) -> str:
    # roff treats a line that begins with a dot or a quote as a request.
    text = text.replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{text}" if text.startswith((".", "'")) else text


def _completions(commands: list[tuple[str, ClickInfo]]) -> Iterator[tuple[str, str]]:
    """Yield the completions for each command, and for each option that has a fixed set of choices."""
    for name, command in commands:
        options = [each for each in _visible_params(command) if each["param_type_name"] == "option"]
        names = [text for option in options for text in option["opts"] + option["secondary_opts"]]
        yield name, " ".join([*command.get("commands", {}), *(text for text in names if text.startswith("--"))])
        for option in options:
            for text in option["opts"] if "choices" in option["type"] else ():
                yield f"{name} {text}", " ".join(map(str, option["type"]["choices"]))


if __name__ == "__main__":
    main()
