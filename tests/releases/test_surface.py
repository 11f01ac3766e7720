"""What users wrote for an earlier release keeps working: commands, flags, keys, requests, metrics, Python names."""

import copy
import importlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import p2pfl_node
from tests.releases.surface import PYTHON, ROOT, surface

RELEASES = sorted(Path(__file__).parent.glob("*.json"))
SAID = {"answers"}
"""What users read. All else they write, or earlier nodes did."""
PARTED = {
    "b76272b": (
        "formats / mesh / <DatagramKey",  # they agree on keys for datagrams, which nobody sends any more
        "formats / consensus datagram /",  # they believe each other; later ones sign
        "formats / leader's statement / <Roster>",  # their rounds are over before the versions hear each other
        "formats / consensus/log / <entry>.0:entry.4:request",  # they had a place for it, and wrote nothing there
    )
}
"""Formats that a release's nodes send only to each other, or never. Later releases need not read them."""
LOWEST, HIGHEST = ("gt", "ge", "min_length"), ("lt", "le", "max_length")

Surface = dict[str, Any]


def gone(before: Surface, now: Surface) -> list[str]:
    """Return a line for each thing that was made for one surface and fails with the other."""
    return [
        f"{section} / {name}{f' / {key}' if key else ''}: {what}"
        for section, names in before.items()
        for name, old in names.items()
        for key, what in _gone(old, now[section].get(name), is_said=section in SAID)
    ]


def _gone(old: Any, new: Any, *, is_said: bool) -> Iterator[tuple[str, str]]:
    """Yield what is missing in a command, a struct, a list or a signature: its key, and what has happened to it."""
    if new is None:
        yield "", "has gone"
    elif isinstance(old, list):
        yield from (("", f"{each} has gone") for each in old if each not in new)
    elif isinstance(old, dict):
        for key, entry in old.items():
            changes = ["has gone"] if key not in new else _changes(entry, new[key], is_said=is_said)
            yield from ((key, change) for change in changes)
        if not is_said:
            # What is required in something new is required of nobody yet.
            added = (key for key in new if key not in old and ("." not in key or key.rpartition(".")[0] in old))
            yield from ((key, "is new, and must be given") for key in added if new[key].get("required"))
    elif not _answers(new, old):
        yield "", f"was {old}, and is {new}"


def _answers(new: str, old: str) -> bool:
    """Tell whether a function can be called as before: what is new in its parameters may be left out."""
    if new[0] != "(" or old[0] != "(":
        return new == old
    parameters, before = ([each for each in text[1:-1].split(", ") if each] for text in (new, old))
    return parameters[: len(before)] == before and all(each.endswith("?") for each in parameters[len(before) :])


def _changes(old: dict[str, Any], new: dict[str, Any], *, is_said: bool) -> Iterator[str]:
    """Yield what somebody who knows the old option or field gets wrong about the new one."""
    if is_said:
        # A further word in a list of words is no surprise; another kind of value is one.
        is_word = all(kind[0] == '"' for kind in old["type"])
        if kinds := [k for k in new["type"] if k not in old["type"] and k[0] != '"' and not (is_word and k == "str")]:
            yield f"may be {kinds}, too"
        return
    for key in ("type", "choices"):
        if lost := [
            each for each in old.get(key, ()) if each not in new.get(key, old[key]) and not _is_text(each, new)
        ]:
            yield f"may not be {lost} any more"
    if new.get("required") and not old.get("required"):
        yield "must be given"
    if "default" in old and old["default"] != new.get("default"):
        yield f"was {old['default']!r} by default, and is {new.get('default')!r}"
    for key in ("many", "environment"):
        if key in old and old[key] != new.get(key):
            yield f"{key} was {old[key]}, and is {new.get(key)}"
    for key in (*LOWEST, *HIGHEST, "pattern"):
        was_word = all(each[0] == '"' for each in old.get("type", "?"))
        if key in new and not was_word and not _allows(key, old.get(key), new[key]):
            yield f"{key} was {old.get(key)}, and is {new[key]}"


def _is_text(word: str, new: dict[str, Any]) -> bool:
    """Tell whether a word of a list is let through where any text may stand."""
    return word[0] == '"' and "str" in new["type"] and re.match(new.get("pattern", ""), json.loads(word)) is not None


def _allows(key: str, old: Any, new: Any) -> bool:
    """Tell whether a limit still lets through what an old one did."""
    if old is None or key == "pattern":
        return bool(old == new)
    return bool(new <= old if key in LOWEST else new >= old)


@pytest.fixture(scope="module")
def today() -> Surface:
    return surface()


@pytest.mark.parametrize("release", RELEASES, ids=lambda file: file.stem)
def test_nothing_has_gone(release: Path, today: Surface) -> None:
    exempt = PARTED.get(release.stem, ())
    missing = [line for line in gone(json.loads(release.read_text()), today) if not line.startswith(exempt)]
    assert not missing, "\n".join([f"{release.stem} had what users miss today:", *missing])


@pytest.mark.parametrize(
    "place",
    [
        ("commands", "p2pfl-node study start"),
        ("commands", "p2pfl-node init", "--host"),
        ("given", "node.toml", "cluster.members.*.mesh_port"),
        ("given", "POST /v1/requests", "<Steer>.study"),
        ("given", "options of tabular", "hidden"),
        ("given", "query of PUT /v1/work/*/update", "samples"),
        ("answers", "GET /v1/status", "leader"),
        ("rows", "Node.models"),
        ("metrics", "p2pfl_leader"),
        ("python", "p2pfl_node.Site.work"),
        ("formats", "mesh", "<Signed>.payload"),
    ],
    ids=" ".join,
)
def test_what_is_taken_away_is_told(today: Surface, place: tuple[str, ...]) -> None:
    changed = copy.deepcopy(today)
    *path, last = place
    inner = changed
    for name in path:
        inner = inner[name]
    del inner[last]
    assert gone(today, changed) == [f"{' / '.join(place)}: has gone"]
    assert gone(changed, today) in ([], [f"{' / '.join(place)}: is new, and must be given"])


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ({"type": ["int"], "le": 5}, {"type": ["int"], "le": 9}, []),
        ({"type": ["int"], "le": 5}, {"type": ["int"], "le": 4}, ["le was 5, and is 4"]),
        ({"type": ["int"]}, {"type": ["int"], "ge": 0}, ["ge was None, and is 0"]),
        ({"type": ["int", "none"]}, {"type": ["int"]}, ["may not be ['none'] any more"]),
        ({"type": ["int"]}, {"type": ["int"], "required": True}, ["must be given"]),
        ({"type": ["int"], "default": 1}, {"type": ["int"]}, ["was 1 by default, and is None"]),
        ({"type": ["int"], "required": True}, {"type": ["int"], "default": 1}, []),
        ({"type": ["choice"], "choices": ["a"]}, {"type": ["choice"], "choices": ["a", "b"]}, []),
        (
            {"type": ["choice"], "choices": ["a", "b"]},
            {"type": ["choice"], "choices": ["a"]},
            ["may not be ['b'] any more"],
        ),
    ],
)
def test_what_is_refused_or_means_something_else_is_told(old: Surface, new: Surface, told: list[str]) -> None:
    found = gone({"given": {"file": {"key": old}}}, {"given": {"file": {"key": new}}})
    assert found == [f"given / file / key: {each}" for each in told]


def test_a_public_name_is_the_same_thing_wherever_it_is_imported_from() -> None:
    """A task that was written for an earlier release is a ``p2pfl_node.Task``, too."""
    assert {name for name in dir(p2pfl_node) if name in p2pfl_node.__all__} == set(p2pfl_node.__all__)
    for module, names in PYTHON.items():
        for name in names:
            assert getattr(p2pfl_node, name) is getattr(importlib.import_module(module), name)
    with pytest.raises(AttributeError, match="has no attribute 'Sight'"):
        _ = p2pfl_node.Sight  # type: ignore[attr-defined]


def test_the_documents_name_all_that_is_public() -> None:
    page = (ROOT / "docs" / "api.md").read_text(encoding="utf-8")
    [row] = (line for line in page.splitlines() if line.startswith("| Python |"))
    assert set(re.findall(r"`(\w+)`", row)) == {"p2pfl_node", *p2pfl_node.__all__} - {"__version__"}


def test_a_reader_is_told_of_another_kind_of_value_only() -> None:
    def answer(*kinds: str) -> Surface:
        return {"answers": {"status": {"role": {"type": list(kinds)}}}}

    assert gone(answer('"leader"'), answer('"leader"', '"observer"')) == []
    assert gone(answer("str"), answer("none", "str")) == ["answers / status / role: may be ['none'], too"]


def test_a_call_may_get_new_parameters_that_can_be_left_out() -> None:
    def function(*parameters: str) -> Surface:
        return {"python": {"f": f"({', '.join(parameters)})"}}

    assert gone(function("self", "a"), function("self", "a", "b?")) == []
    for other in (function("self"), function("self", "a", "b"), function("self", "b", "a")):
        assert len(gone(function("self", "a"), other)) == 1
