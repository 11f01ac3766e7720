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
_WORD = re.compile(r"[\w\x80-\U0010ffff]+")
_F_STRING_START = re.compile(r"r?f", re.IGNORECASE)


def hidden_text_warnings(bundle: Bundle) -> Iterator[str]:
    """Yield the warnings about all files. They contain only visible characters."""
    for path in bundle.paths:
        for problem in _find_problems(path, bundle.files[path]):
            yield escape_invisible(f"{path} {problem}")


def _find_problems(path: str, content: str) -> Iterator[str]:
    if not is_visible(path):
        yield "has invisible characters in its path"
    elif path.endswith(".py") and not path.isascii():
        yield f"has a path that is not ASCII, and may look like another: {path!a}"

    text = content.removeprefix("\ufeff").replace("\r\n", "\n")
    for number, line in enumerate(text.split("\n"), 1):
        if not is_visible(line.expandtabs()):
            yield f"has invisible characters, first in line {number}; an editor may not show what runs"
            break

    # A bundle can't have such a .py file, but its code can run any other file.
    if not is_read_as_utf8(content):
        yield "declares another encoding than UTF-8; if Python runs it, a comment may be code"

    if path.endswith(".py") and (names := _non_ascii_names(text)):
        listed = names[:_MAX_LISTED_NAMES]
        if len(names) > len(listed):
            listed.append(f"and {len(names) - len(listed)} more")
        yield f"has identifiers that are not ASCII, and may look like others: {'; '.join(listed)}"


def _non_ascii_names(source: str) -> list[str]:
    """Describe each such identifier. Two that look alike may differ, and two with the same NFKC form are one."""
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
    """Return the text outside comments and string literals, with line numbers."""
    try:
        with warnings.catch_warnings(action="ignore"):  # a SyntaxWarning would quote the source
            tokens = list(tokenize.generate_tokens(io.StringIO(source, newline=None).readline))
    except (tokenize.TokenError, SyntaxError, ValueError):
        return list(enumerate(source.split("\n"), 1))  # the trainer's Python may be newer, and accept it

    fragments = []
    for token in tokens:
        text = token.string
        if token.type == tokenize.NAME:
            fragments.append((token.start[0], text))
        elif token.type in (tokenize.ERRORTOKEN, tokenize.OP) and not text.isascii():
            fragments.append((token.start[0], token.line))  # Python 3.11 splits a name at a combining mark
        elif token.type == tokenize.STRING and _F_STRING_START.match(text):  # one token in Python 3.11
            fields = text.partition("{")[2].rpartition("}")[0]
            fragments.append((token.start[0], fields))
    return fragments
