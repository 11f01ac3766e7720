"""Formats the commands that are printed for a user to paste into a shell."""

import shlex
from collections.abc import Iterable
from typing import Protocol


class _Path(Protocol):
    def __fspath__(self) -> str: ...


Word = str | int | _Path


def format_command(words: Iterable[Word]) -> str:
    """Return a command, or a part of one, as a printable line from which a shell reads exactly these words.

    A word is quoted only if it needs to be, so a placeholder such as ``NAME`` stays as it is.
    """
    return " ".join(_quote(str(word)) for word in words)


def _quote(word: str) -> str:
    if word.isprintable():
        return shlex.quote(word)

    # A control character must not reach the terminal. In dollar-single-quotes, the shell restores it from its escape.
    escaped = "".join(map(_escape, word))
    return f"$'{escaped}'"


def _escape(character: str) -> str:
    if character.isprintable() and character not in "'\\":
        return character

    try:
        encoded = character.encode(errors="surrogateescape")  # a file's name need not be UTF-8
    except UnicodeEncodeError:
        encoded = character.encode(errors="surrogatepass")
    return "".join(f"\\{byte:03o}" for byte in encoded)
