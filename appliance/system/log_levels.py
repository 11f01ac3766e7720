"""Silences a logger's warnings while a command collects them for its own report."""

import contextlib
import logging
from collections.abc import Iterator


@contextlib.contextmanager
def errors_only(logger: logging.Logger) -> Iterator[None]:
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
