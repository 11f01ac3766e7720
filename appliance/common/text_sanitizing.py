"""Text that other people wrote, as it may go to a terminal or a log."""


def shown(text: str) -> str:
    """Return a text in one line, in which control codes are visible and have no effect: ``\\x1b`` for escape.

    So are characters that change the direction of writing, and unusual spaces.
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
