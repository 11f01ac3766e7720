"""The table of stored paths is complete. ``test_cluster.py`` also compares it with the files of a real node."""

import importlib
import re
import tarfile
from pathlib import Path

import pytest

from docs.generate_stored_paths import PAGE, render
from tests.unit.backup.sites import find_unlisted

ROOT = Path(__file__).parents[3]
JOIN = re.compile(r'\b(state|state_dir|trainer_dir|setup\.directory) / (?:"([^"]+)"|([A-Z_]+)\b)')


def test_page_is_current():
    assert PAGE.read_text(encoding="utf-8") == render(), "run: make generate"


def test_unknown_path_is_found():
    names = ["new", "trainer/new", "trainer/analyses/new", "proposals/new"]
    assert find_unlisted([*names, "models/a", "trainer/analyses"]) == names


def test_table_has_each_path_that_the_source_joins_to_a_state_directory():
    names = set()
    for file in ROOT.glob("appliance/**/*.py"):
        for directory, literal, constant in JOIN.findall(file.read_text()):
            module = ".".join(file.relative_to(ROOT).with_suffix("").parts)
            name = literal or getattr(importlib.import_module(module), constant)
            names.add(str(name) if directory.startswith("state") else f"trainer/{name}")

    assert {"consensus", "trainer/analyses/sent-results"} < names
    assert find_unlisted(names) == []


@pytest.mark.slow
def test_table_has_each_path_that_a_release_has_stored():
    names = set()
    for file in ROOT.glob("tests/compatibility/releases/**/*.tar.xz"):
        with tarfile.open(file) as archive:
            names |= {name.partition("/state/")[2] for name in archive.getnames() if "/state/" in name}

    assert "consensus/log" in names
    assert find_unlisted(names) == []
