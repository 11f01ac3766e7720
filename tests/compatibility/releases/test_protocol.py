"""Adjacent releases interoperate: anything that the older one can't read is declared in ``protocol/versioning.py``."""

import copy
import re
from collections.abc import Collection, Iterator

import pytest

from appliance.protocol.versioning import FEATURE_VERSIONS, PROTOCOL_VERSION
from tests.compatibility.releases.surface import load_record, surface
from tests.compatibility.releases.test_surface import RELEASES, Surface

INCOMPATIBLE_RELEASES = {"b76272b"}
"""Releases whose nodes can't communicate with later ones."""
RELEASE_PROTOCOLS = {"b8d34436": 1, "3bb6e68d": 2, "f85c0870": 3, "e975137d": 4, "9558dad6": 5, "3f1efdde": 6}
OPERATOR_INPUTS = (("given", "study file"), ("given", "POST /v1/requests"))
NODE_FORMATS = tuple(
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


def feature_name(path: str) -> str:
    """Return a field's name in ``FEATURE_VERSIONS``."""
    return re.sub(r".*<(\w+)>", r"\1", path).removeprefix("StartStudy.study.")


def feature_names(api: Surface, formats: Collection[tuple[str, str]]) -> Iterator[str]:
    """Yield each field of these formats, and each of its literal values."""
    for section, name in formats:
        for path, entry in api[section][name].items():
            key = feature_name(path)
            yield key
            yield from (f"{key} = {type_name}" for type_name in entry["type"] if type_name[0] == '"')


def undeclared(before: Surface, current: Surface, declared: Collection[str]) -> set[str]:
    """Return the undeclared features that older nodes can't read. A new value in a node's own message always counts."""
    new_inputs = set(feature_names(current, OPERATOR_INPUTS)) - set(feature_names(before, OPERATOR_INPUTS))
    new_fields = set(feature_names(current, NODE_FORMATS)) - set(feature_names(before, NODE_FORMATS)) - new_inputs
    prefixes = tuple(f"{name}{end}" for name in declared for end in (".", " = ", "[]"))
    values = {name for name in new_fields if " = " in name and not name.startswith(prefixes)}
    return {name for name in new_inputs | new_fields if name not in declared and not name.startswith(prefixes)} | values


@pytest.fixture(scope="module")
def current_surface() -> Surface:
    return surface()


def test_protocol_version_covers_all_features_and_skips_none() -> None:
    assert max(FEATURE_VERSIONS.values()) <= PROTOCOL_VERSION, "increment PROTOCOL_VERSION for the new feature"
    assert PROTOCOL_VERSION - max(RELEASE_PROTOCOLS.values()) in (0, 1), "a release adds at most one version"


def test_every_new_field_and_value_is_declared_with_a_later_protocol(current_surface: Surface) -> None:
    for release in RELEASES:
        if release.stem in INCOMPATIBLE_RELEASES:
            continue
        later = [name for name, version in FEATURE_VERSIONS.items() if version > RELEASE_PROTOCOLS[release.stem]]
        before = load_record(release)
        assert not undeclared(before, current_surface, later), f"{release.stem} can't read this"


@pytest.mark.parametrize(
    "name", ["privacy.epsilon", "Steer.to", "Condition.lacks", "Opening.sealed.encoding", "GlobalModel.judged.loss"]
)
def test_undeclared_field_is_detected(current_surface: Surface, name: str) -> None:
    before = copy.deepcopy(current_surface)
    for section, format_ in (*OPERATOR_INPUTS, *NODE_FORMATS):
        fields = before[section][format_]
        before[section][format_] = {path: entry for path, entry in fields.items() if feature_name(path) != name}
    assert name in undeclared(before, current_surface, ())
    assert undeclared(before, current_surface, {name}) == set()


def test_new_value_in_node_message_is_detected_even_if_declared(current_surface: Surface) -> None:
    before = copy.deepcopy(current_surface)
    before["formats"]["mesh"]["<Participation>.absence"]["type"].remove('"late"')
    value = 'Participation.absence = "late"'
    assert undeclared(before, current_surface, {value}) == {value}
