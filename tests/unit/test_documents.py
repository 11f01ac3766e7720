"""The documentation has no dead links, and no code that is cut off."""

import os
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.code_blocks import MAX_COLUMNS, MAX_FIRST_LINE_COLUMNS

ROOT = Path(__file__).parents[2]
IGNORED_DIRS = {"build", "dist", "results"}


def _files() -> Iterator[Path]:
    for folder, subdirs, names in os.walk(ROOT):
        subdirs[:] = [name for name in subdirs if not name.startswith(".") and name not in IGNORED_DIRS]
        yield from (Path(folder, name) for name in names)


FILES = sorted(_files())
PAGES = [file for file in FILES if file.suffix == ".md"]
TASK_DIRS = {ROOT / "docs" / name for name in ("tutorials", "guides", "operations")}
TASK_PAGES = [page for page in PAGES if page.parent in TASK_DIRS or page == ROOT / "README.md"]
CODE = re.compile(r"^( *)```.*?^\1```", re.MULTILINE | re.DOTALL)
LINK = re.compile(r'(?:\]\(|^\[[^]]+\]: |\bhref="|\bsrc=")([^)\s"]+)', re.MULTILINE)
MENTION = re.compile(r"(?<!/blob/[0-9a-f]{40}/)\bdocs/[\w/-]+\.(?:md|svg|png)\b")
"""A path in this manual, but not in a permalink to another project's."""
TEXT_SUFFIXES = {".py", ".yml", ".toml", ".service", ".spec", ".md", ".j2"}


def _prose(page: Path) -> str:
    """Return a page without its code blocks, whose comments look like headings."""
    return CODE.sub("", page.read_text(encoding="utf-8"))


def _anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    anchors: set[str] = set()
    seen: Counter[str] = Counter()
    for title in re.findall(r"^#+ (.*)$", _prose(page), re.MULTILINE):
        text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", title)
        name = re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")
        anchors.add(f"{name}-{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return anchors


def _relative_name(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.parametrize("page", PAGES, ids=_relative_name)
def test_page_has_no_dead_links(page: Path) -> None:
    dead = []
    for link in LINK.findall(_prose(page)):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in _anchors(target)):
            dead.append(link)
    assert dead == []


def test_navigation_lists_every_page():
    listed = set(re.findall(r"[\w/-]+\.md$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE))
    assert listed == {str(page.relative_to(ROOT / "docs")) for page in (ROOT / "docs").rglob("*.md")}


def test_pages_mentioned_in_other_files_exist() -> None:
    """For example, a page that an error message refers to."""
    dead = {
        f"{_relative_name(file)}: {page}"
        for file in FILES
        if file.suffix in TEXT_SUFFIXES
        for page in MENTION.findall(file.read_text(encoding="utf-8"))
        if not (ROOT / page).exists()
    }
    assert dead == set()


@pytest.mark.parametrize("page", TASK_PAGES, ids=_relative_name)
def test_code_blocks_fit_the_page(page: Path) -> None:
    too_wide = []
    for block in CODE.finditer(page.read_text(encoding="utf-8")):
        first, *others = block[0].splitlines()[1:]
        if len(first) > MAX_FIRST_LINE_COLUMNS:
            too_wide.append(first)
        too_wide += [line for line in others if len(line) > MAX_COLUMNS]
    assert too_wide == []
