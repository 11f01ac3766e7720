"""Renders benchmark results into the documentation, between ``<!-- measured: NAME -->`` and ``<!-- end -->``."""

import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from bench.results.blocks import BLOCKS, UNTIMED
from bench.results.store import ROOT, Store

PLACEHOLDER = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
EMPTY_ROW = re.compile(r"^\|[^|]*(\| – )+\|\n", re.MULTILINE)
"""Matches a table row in which all values are missing."""


def find_pages() -> list[Path]:
    """Return the documents that contain result placeholders."""
    files = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    return [file for file in files if PLACEHOLDER.search(file.read_text(encoding="utf-8"))]


def write(store: Store) -> None:
    """Update the results in all documents."""
    for page in find_pages():
        page.write_text(render(page.read_text(encoding="utf-8"), store), encoding="utf-8")


def render(text: str, store: Store, blocks: Mapping[str, str] = BLOCKS) -> str:
    """Return a document's text with all its placeholders rendered."""
    default_machine = most_common_machine(store)

    def render_block(match: re.Match[str]) -> str:
        name = match[2]
        if name == "machine":
            return f"{match[1]}{default_machine}\n{match[3]}"
        content = EMPTY_ROW.sub("", blocks[name].strip().format_map(store) + "\n")
        if name in store:
            machine_note = ""
            if store[name].machine != default_machine and name not in UNTIMED:
                machine_note = f", on {store[name].machine}"
            content += f"\n`{store[name].command}`{machine_note}\n"
        return f"{match[1]}{content}{match[3]}"

    return PLACEHOLDER.sub(render_block, text)


def most_common_machine(store: Store) -> str:
    """Return the machine on which most benchmarks ran."""
    return Counter(measurement.machine for measurement in store.values()).most_common(1)[0][0]
