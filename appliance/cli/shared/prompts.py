"""Questions on the terminal."""

from collections.abc import Sequence

import click

from appliance.common.text_sanitizing import escape_unprintable


def prompt_choice(question: str, answers: Sequence[str], default: str | None) -> str:
    """Return the answer that the user chooses. The texts may come from a file."""
    shown = [escape_unprintable(answer) for answer in answers]
    shown_default = None if default is None else escape_unprintable(default)
    choice = click.prompt(escape_unprintable(question), shown_default, type=click.Choice(shown), err=True)
    return answers[shown.index(choice)]
