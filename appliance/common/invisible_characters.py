"""Finds the characters that a reviewer can't see. ``str.isprintable`` accepts some, and so do Python's identifiers."""

import re

_DEFAULT_IGNORABLE = (
    r"\u00ad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200f\u202a-\u202e\u2060-\u206f\u3164"
    r"\ufe00-\ufe0f\ufeff\uffa0\ufff0-\ufff8\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e0fff"
)
"""Unicode's property Default_Ignorable_Code_Point, which ``unicodedata`` lacks."""
_BLANK = r"\u2800\ufffc\U00013441\U00013442\U00016fe4\U0001d159"
"""Further characters with an empty glyph, such as the blank Braille pattern."""
_INVISIBLE = re.compile(f"[{_DEFAULT_IGNORABLE}{_BLANK}]")


def is_visible(text: str) -> bool:
    """Return whether every character is a plain space or has a glyph."""
    return text.isprintable() and _INVISIBLE.search(text) is None


def escape_invisible(text: str) -> str:
    """Return the text as one line, with Python's escape sequence for each character that is not visible."""
    if is_visible(text):
        return text

    escaped = []
    for char in text:
        if is_visible(char):
            escaped.append(char)
        else:
            escaped.append(char.encode("unicode_escape").decode())
    return "".join(escaped)
