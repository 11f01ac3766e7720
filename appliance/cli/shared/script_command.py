"""The command line of a command that takes a training script, and the script's own arguments after ``--``."""

import os
from collections.abc import Sequence
from pathlib import Path

import click

from appliance.cli.shared.help_layout import Command
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Training
from appliance.study_setup.study_file import reject_notebook

_MIN_EPSILON = 0.05
_MAX_EPSILON = 100
_WORDS_AFTER_SEPARATOR = "p2pfl.words_after_separator"

watch_option = click.option(
    "--watch", metavar="METRIC", help="The script's metric that selects the best model.  [default: loss]"
)
better_option = click.option(
    "--better", type=click.Choice(["higher", "lower"]), help="Which values of a custom --watch metric are better."
)
epsilon_option = click.option(
    "--epsilon",
    type=float,
    metavar="E",
    help="Train with differential privacy, with this budget. A smaller E is more private; 1 to 8 is usual.",
)
batch_size_option = click.option(
    "--batch-size",
    type=click.IntRange(min=1),
    metavar="N",
    help=f"With --epsilon: the batch size in the script's call of train_private.  [default: {Training().batch_size}]",
)


def validate_epsilon(epsilon: float | None, batch_size: int | None) -> None:
    """Raise UsageError if --epsilon is out of range, or --batch-size lacks it."""
    if epsilon is None and batch_size is not None:
        raise click.UsageError("--batch-size needs a script and --epsilon. Put the script's own arguments after --.")
    if epsilon is not None and not _MIN_EPSILON <= epsilon <= _MAX_EPSILON:
        raise click.UsageError(f"--epsilon must be from {_MIN_EPSILON:g} to {_MAX_EPSILON:g}; 1 to 8 is usual")


class ScriptCommand(Command):
    """A command whose last argument is variadic. It records where ``--`` was, which Click discards."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if "--" in args:
            ctx.meta[_WORDS_AFTER_SEPARATOR] = len(args) - args.index("--") - 1
        has_script = any(word.endswith(".py") for word in args)

        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if not has_script:
                raise
            message = f"{error.format_message()} Put the script's own arguments after --."
            raise click.UsageError(message, ctx) from None


def split_words(words: Sequence[str], *, max_own: int) -> tuple[Sequence[str], Sequence[str] | None]:
    """Return a variadic argument's words before ``--``, and after it or None. Raises UsageError.

    Args:
        max_own: the number of words that may precede ``--``.
    """
    own = words
    arguments = None
    count = click.get_current_context().meta.get(_WORDS_AFTER_SEPARATOR)
    if count is not None:
        start = max(0, len(words) - count)
        own = words[:start]
        arguments = words[start:]

    if len(own) > max_own:
        raise click.UsageError(f"unexpected argument {own[max_own]!r}; a script's own arguments follow --")
    return own, arguments


def locate_script(script: Path, bundle: Path | None) -> tuple[Path, str]:
    """Return the directory to bundle, by default the script's, and the script's path in it. Raises OperatorError."""
    reject_notebook(script)
    if script.suffix != ".py":
        raise click.UsageError(f"unexpected argument {str(script)!r}; a script's name ends in .py")
    if not script.is_file():
        raise OperatorError(f"{script}: the script does not exist")

    directory = script.parent if bundle is None else bundle
    name = os.path.relpath(script.parent.resolve() / script.name, directory.resolve())
    if ".." in Path(name).parts:
        raise OperatorError(f"--bundle: {script} is not in {directory}", remedy="name a directory that contains it")
    return directory, name
