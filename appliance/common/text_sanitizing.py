"""Sanitizes untrusted text for terminals and logs."""


def escape_unprintable(text: str) -> str:
    """Return the text as one line, with non-printable characters escaped: ESC becomes ``\\x1b``.

    This covers control codes, bidirectional overrides and unusual whitespace.
    """
    if text.isprintable():
        return text

    escaped = []
    for char in text:
        if char.isprintable():
            escaped.append(char)
        else:
            escaped.append(char.encode("unicode_escape").decode())
    return "".join(escaped)


def escape_lines(text: str) -> str:
    """Like ``escape_unprintable``, but keep the line breaks."""
    lines = text.split("\n")
    return "\n".join(map(escape_unprintable, lines))
