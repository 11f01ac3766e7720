"""Warns of text in a bundle that Python reads differently from a reviewer."""

import io
import re
import tokenize
import unicodedata
import warnings
from collections.abc import Iterator

from appliance.common.invisible_characters import escape_invisible, is_visible
from appliance.protocol.bundle import Bundle, is_read_as_utf8

_MAX_LISTED_NAMES = 5
_MAX_NAME_LENGTH = 40
_BYTE_ORDER_MARK = "\ufeff"
_WORD = re.compile(r"[\w\x80-\U0010ffff]+")
_F_STRING_START = re.compile(r"r?f", re.IGNORECASE)


def hidden_text_warnings(bundle: Bundle) -> Iterator[str]:
    """Yield the warnings about all files of a bundle. The warnings contain only visible characters."""
    for path in bundle.paths:
        for problem in _find_problems(path, bundle.files[path]):
            yield escape_invisible(f"{path} {problem}")


def _find_problems(path: str, content: str) -> Iterator[str]:
    if not is_visible(path):
        yield "has invisible characters in its path"
    elif path.endswith(".py") and not path.isascii():
        yield f"has a path that is not ASCII, and may look like another: {path!a}"

    text = content.removeprefix(_BYTE_ORDER_MARK).replace("\r\n", "\n")
    for number, line in enumerate(text.split("\n"), start=1):
        if not is_visible(line.expandtabs()):
            yield f"has invisible characters, first in line {number}; an editor may not show what runs"
            break

    # A bundle can't have such a .py file, but its code can run any other file.
    if not is_read_as_utf8(content):
        yield "declares another encoding than UTF-8; if Python runs it, a comment may be code"

    if path.endswith(".py"):
        if names := _non_ascii_names(text):
            yield f"has identifiers that are not ASCII, and may look like others: {_list_first(names)}"


def _list_first(names: list[str]) -> str:
    listed = names[:_MAX_LISTED_NAMES]
    unlisted = len(names) - len(listed)
    if unlisted:
        listed.append(f"and {unlisted} more")
    return "; ".join(listed)


def _non_ascii_names(source: str) -> list[str]:
    """Describe each identifier that is not ASCII.

    Identifiers that look alike may differ, and Python treats identifiers with the same NFKC form as equal.
    """
    if source.isascii():
        return []

    first_lines: dict[str, int] = {}
    for number, code in _code_fragments(source):
        for name in _WORD.findall(code):
            if not name.isascii() and name.isidentifier():
                first_lines.setdefault(name[:_MAX_NAME_LENGTH], number)

    descriptions = []
    for name, number in first_lines.items():
        description = f"{name!a} in line {number}"
        normalized = unicodedata.normalize("NFKC", name)
        if normalized != name:
            description += f", which Python reads as {normalized!a}"
        descriptions.append(description)
    return descriptions


def _code_fragments(source: str) -> list[tuple[int, str]]:
    """Return the text outside comments and string literals, as pairs of a line number and a fragment."""
    try:
        with warnings.catch_warnings(action="ignore"):  # a SyntaxWarning would quote the source
            stream = io.StringIO(source, newline=None)
            tokens = list(tokenize.generate_tokens(stream.readline))
    except (tokenize.TokenError, SyntaxError, ValueError):
        return list(enumerate(source.split("\n"), start=1))  # the trainer's Python may be newer, and accept it

    fragments = []
    for token in tokens:
        text = token.string
        line_number, _ = token.start
        if token.type == tokenize.NAME:
            fragments.append((line_number, text))
        elif token.type in (tokenize.ERRORTOKEN, tokenize.OP) and not text.isascii():
            fragments.append((line_number, token.line))  # Python 3.11 splits a name at a combining mark
        elif token.type == tokenize.STRING and _F_STRING_START.match(text):  # one token in Python 3.11
            _, _, after_first_brace = text.partition("{")
            between_braces, _, _ = after_first_brace.rpartition("}")
            fragments.append((line_number, between_braces))
    return fragments
