"""Sanitizes untrusted text for terminals and logs."""


def escape_unprintable(text: str) -> str:
    """Return the text as one line, with non-printable characters escaped: ESC becomes ``\\x1b``.

    This covers control codes, bidirectional overrides and unusual whitespace.
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def escape_lines(text: str) -> str:
    """Like ``escape_unprintable``, but keep the line breaks."""
    return "\n".join(map(escape_unprintable, text.split("\n")))
