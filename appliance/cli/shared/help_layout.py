"""Click commands whose help has examples, and lists options or subcommands in sections."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import click

_MAX_TERM_WIDTH = 24
_EXAMPLE_WIDTH = 76
"""With its indentation and a backslash, a line of an example fits in 80 columns."""


class Section(NamedTuple):
    """A part of a help page. ``names`` are a command's long options, or a group's subcommands, in the order shown."""

    title: str
    names: Sequence[str]
    text: str = ""


class Command(click.Command):
    """A command with examples, and with its options in sections.

    Args:
        examples: maps the purpose of each example to its command line.
        sections: may be incomplete. A last section gets everything that they omit.
    """

    def __init__(
        self, *args: Any, examples: Mapping[str, str] | None = None, sections: Sequence[Section] = (), **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.examples = examples or {}
        self.sections = sections

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reject a repeated option that takes one value. Click would silently use the last one."""
        if not ctx.resilient_parsing:
            _, _, given = self.make_parser(ctx).parse_args(list(args))
            for option, count in Counter(given).items():
                if count > 1 and _takes_one_value(option):
                    name = max(option.opts, key=len)
                    raise click.BadOptionUsage(name, f"{name} takes one value, but is given {count} times", ctx)
        return super().parse_args(ctx, args)

    def example_lines(self) -> Iterator[str]:
        """Yield the examples as the lines of a shell script."""
        for index, (purpose, command_line) in enumerate(self.examples.items()):
            if index > 0:
                yield ""
            yield f"# {purpose}"
            yield from _wrap_command_line(command_line)

    def help_sections(self, ctx: click.Context) -> Iterator[tuple[Section, list[tuple[str, str]]]]:
        """Yield each section with its rows. A row has an option or a subcommand, and its description."""
        rows = self._rows(ctx)
        for section in self.sections:
            yield section, [rows.pop(name) for name in section.names]

        if rows:
            remainder = Section(title=self._remainder_title(), names=list(rows))
            yield remainder, list(rows.values())

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self._format_examples(formatter)
        self._format_sections(ctx, formatter)

    def _rows(self, ctx: click.Context) -> dict[str, tuple[str, str]]:
        rows = {}
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx)
            if record and isinstance(parameter, click.Option):
                long_name = max(parameter.opts, key=len)
                rows[long_name] = record
        return rows

    def _remainder_title(self) -> str:
        return "Other options" if self.sections else "Options"

    def _format_examples(self, formatter: click.HelpFormatter) -> None:
        if not self.examples:
            return

        title = "Example" if len(self.examples) == 1 else "Examples"
        with formatter.section(title):
            for line in self.example_lines():
                indented = f"  {line}".rstrip()
                formatter.write(f"{indented}\n")

    def _format_sections(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for section, rows in self.help_sections(ctx):
            with formatter.section(section.title):
                if section.text:
                    formatter.write_text(section.text)
                    formatter.write_paragraph()
                formatter.write_dl(rows, col_max=_MAX_TERM_WIDTH)


class Group(Command, click.Group):
    """A group with examples, and with its subcommands in sections."""

    command_class = Command

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self._format_sections(ctx, formatter)
        self._format_examples(formatter)
        click.Command.format_options(self, ctx, formatter)

        formatter.write_paragraph()
        formatter.write_text(f"For the help of a command, run {ctx.command_path} COMMAND --help.")

    def _rows(self, ctx: click.Context) -> dict[str, tuple[str, str]]:
        names = self.list_commands(ctx)
        rows = {}
        for name in names:
            command = self.get_command(ctx, name)
            if command is not None and not command.hidden:
                rows[name] = (name, command.get_short_help_str(limit=200))
        return rows

    def _remainder_title(self) -> str:
        return "Other commands" if self.sections else "Commands"


def _takes_one_value(parameter: click.Parameter) -> bool:
    if not isinstance(parameter, click.Option):
        return False
    return not (parameter.multiple or parameter.count or parameter.is_flag)


def _wrap_command_line(command_line: str) -> Iterator[str]:
    """Yield the lines of a shell command, which breaks only before an option."""
    line, *options = re.split(r" (?=--)", command_line)
    for option in options:
        extended = f"{line} {option}"
        if len(extended) <= _EXAMPLE_WIDTH:
            line = extended
        else:
            yield f"{line} \\"
            line = f"    {option}"
    yield line
