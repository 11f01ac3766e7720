"""Line wrapping that keeps paths and options in one piece, so that they can be copied."""

import textwrap

WIDTH = 79


def wrap(text: str, prefix: str = "", *, indent: int | None = None, width: int = WIDTH) -> str:
    """Wrap a paragraph that follows ``prefix``. Later lines are aligned with the first, unless ``indent`` is given."""
    if indent is None:
        indent = len(prefix)
    spaces = " " * indent
    return textwrap.fill(
        text, width, initial_indent=prefix, subsequent_indent=spaces, break_on_hyphens=False, break_long_words=False
    )


def format_warning(text: str) -> str:
    return wrap(text, "Warning: ", indent=2)
