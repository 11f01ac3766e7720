"""Renders benchmark results into the documentation, between ``<!-- measured: NAME -->`` and ``<!-- end -->``."""

import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from bench.results.blocks import BLOCKS
from bench.results.store import ROOT, Store

PLACE = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
WITHOUT_FIGURES = re.compile(r"^\|[^|]*(\| – )+\|\n", re.MULTILINE)
"""Matches a table row in which all values are missing."""


def pages() -> list[Path]:
    """Return the documents that contain result placeholders."""
    files = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    return [file for file in files if PLACE.search(file.read_text(encoding="utf-8"))]


def write(store: Store) -> None:
    """Update the results in all documents."""
    for page in pages():
        page.write_text(filled(page.read_text(encoding="utf-8"), store), encoding="utf-8")


def filled(text: str, store: Store, blocks: Mapping[str, str] = BLOCKS) -> str:
    """Return a document's text with all its placeholders rendered."""
    usual = usual_machine(store)

    def block(place: re.Match[str]) -> str:
        name = place[2]
        if name == "machine":
            return f"{place[1]}{usual}\n{place[3]}"
        content = WITHOUT_FIGURES.sub("", blocks[name].strip().format_map(store) + "\n")
        if name in store:
            elsewhere = "" if store[name].machine == usual else f", on {store[name].machine}"
            content += f"\n`{store[name].command}`{elsewhere}\n"
        return f"{place[1]}{content}{place[3]}"

    return PLACE.sub(block, text)


def usual_machine(store: Store) -> str:
    """Return the machine on which most benchmarks ran."""
    return Counter(measured.machine for measured in store.values()).most_common(1)[0][0]
