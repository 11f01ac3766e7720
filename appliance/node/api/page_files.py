"""The location of the console's static files, which the node serves and a report embeds."""

from pathlib import Path

PAGE_DIR = Path(__file__).parent / "page"
