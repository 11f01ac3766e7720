"""Nodes of neighbouring releases work together: what the older one can't read is declared in ``protocol/versioning.py``."""

import copy
import json
import re
from collections.abc import Collection, Iterator

import pytest

from appliance.protocol.versioning import FEATURE_VERSIONS, PROTOCOL_VERSION
from tests.releases.surface import surface
from tests.releases.test_surface import RELEASES, Surface

ALONE = {"b76272b"}
"""Its nodes don't hear those of later releases."""
ASKED = (("given", "study file"), ("given", "POST /v1/requests"))
TOLD = tuple(
    ("formats", name)
    for name in (
        "mesh",
        "leader's statement",
        "entry: change",
        "entry: signed request",
        "entry: signed request: content",
        "entry: part",
        "entry: model",
        "entry: locked sum",
    )
)


def called(path: str) -> str:
    """Return what ``NEW`` calls a field."""
    return re.sub(r".*<(\w+)>", r"\1", path).removeprefix("StartStudy.study.")


def names(found: Surface, places: Collection[tuple[str, str]]) -> Iterator[str]:
    """Yield each field there, and each word that it can have."""
    for section, name in places:
        for path, entry in found[section][name].items():
            key = called(path)
            yield key
            yield from (f"{key} = {word}" for word in entry["type"] if word[0] == '"')


def undeclared(before: Surface, now: Surface, declared: Collection[str]) -> set[str]:
    """Return what older nodes would get and can't read. What nodes say by themselves can't have a new value at all."""
    asked = set(names(now, ASKED)) - set(names(before, ASKED))
    told = set(names(now, TOLD)) - set(names(before, TOLD)) - asked
    known = tuple(f"{name}{end}" for name in declared for end in (".", " = "))
    values = {name for name in told if " = " in name and not name.startswith(known)}
    return {name for name in asked | told if name not in declared and not name.startswith(known)} | values


@pytest.fixture(scope="module")
def today() -> Surface:
    return surface()


def test_each_release_has_a_number_of_its_own() -> None:
    assert len({release.stem for release in RELEASES} - ALONE) + 1 == PROTOCOL_VERSION, (
        "raise PROTOCOL after each release"
    )


def test_all_that_is_new_is_declared(today: Surface) -> None:
    for release in RELEASES:
        if release.stem not in ALONE:
            assert not undeclared(json.loads(release.read_text()), today, FEATURE_VERSIONS), (
                f"{release.stem} can't read this"
            )


@pytest.mark.parametrize(
    "name", ["privacy.epsilon", "Steer.to", "Condition.lacks", "Opening.sealed.encoding", "GlobalModel.judged.loss"]
)
def test_what_is_not_declared_is_told(today: Surface, name: str) -> None:
    before = copy.deepcopy(today)
    for section, format_ in (*ASKED, *TOLD):
        told = before[section][format_]
        before[section][format_] = {path: entry for path, entry in told.items() if called(path) != name}
    assert name in undeclared(before, today, ())
    assert undeclared(before, today, {name}) == set()


def test_a_node_says_no_new_value(today: Surface) -> None:
    before = copy.deepcopy(today)
    before["formats"]["mesh"]["<Participation>.absence"]["type"].remove('"late"')
    value = 'Participation.absence = "late"'
    assert undeclared(before, today, {value}) == {value}
