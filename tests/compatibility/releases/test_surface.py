"""The surface of the last release keeps working: commands, flags, keys, requests, metrics and Python names."""

import copy
import importlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import p2pfl_node
from tests.compatibility.releases.surface import PYTHON, ROOT, fields, surface

RECORD = Path(__file__).with_name("surface.json")
OUTPUT_SECTIONS = {"answers"}
"""Sections that users read. All others are written by users or by the last release."""
INTENDED_CHANGES = (
    "given / node.toml / cluster.protocol:",
    "answers / GET /v1/status / studies[].repeats_model:",
    "answers / GET /v1/studies [] / view.repeats_model:",
    "answers / GET /v1/work / limits_rows_per_person:",
    "answers / GET /v1/status / studies[].stall.is_passed_over:",
    "answers / GET /v1/studies [] / view.stall.is_passed_over:",
    "package / problems: model-repeated ",
    "package / problems: analysis-interrupted ",
    "package / environment: P2PFL_LEDGER ",
    "python / p2pfl_node.train_private:",
    "python / p2pfl_node.Node.draft:",
    "commands / p2pfl-node init / --accept: default changed",
    *(
        f"python / {module}.Task.{name}:"
        for module in ("p2pfl_node", "appliance.trainer.task")
        for name in ("largest_gradient", "parts", "right")
    ),
    *(f"python / {module}.Site.work:" for module in ("p2pfl_node", "appliance.site", "appliance.site.client")),
    # Only protocol 1 sends these messages.
    *(f"formats / mesh / <{tag}>" for tag in ("Masked", "ModelWanted", "Taken")),
    "formats / envelope to the leader / <ModelRequest>",
    "formats / envelope to a participant / <ModelReply>",
    # ``Work`` replaces these. No round runs until the cluster has committed its protocol.
    *(f"formats / mesh / <{tag}>" for tag in ("Participation", "Finished")),
    "formats / leader's statement / <Opening>.extension",
)
"""The beginnings of the changes that the changelog names, or that concern nothing in the manual."""
NEW_EXCHANGE = "privacy.exchange: default changed from 'sealed' to 'sum'"
"""It shows in every format that holds a study. Each stored study has the key."""
LOWER_BOUNDS, UPPER_BOUNDS = ("gt", "ge", "min_length"), ("lt", "le", "max_length")

Surface = dict[str, Any]


def breaking_changes(before: Surface, current: Surface) -> list[str]:
    """Return one line for each incompatible change between two surfaces."""
    return [
        f"{section} / {name}{f' / {key}' if key else ''}: {change}"
        for section, names in before.items()
        for name, old in names.items()
        for key, change in _compare(old, current[section].get(name), is_output=section in OUTPUT_SECTIONS)
    ]


def _compare(old: Any, new: Any, *, is_output: bool) -> Iterator[tuple[str, str]]:
    """Yield the key and a description of each incompatible change in a command, struct, list or signature."""
    if new is None:
        yield "", "was removed"
    elif isinstance(old, list):
        yield from (("", f"{each} was removed") for each in old if each not in new)
    elif isinstance(old, dict):
        for key, entry in old.items():
            changes = ["was removed"] if key not in new else _changes(entry, new[key], is_output=is_output)
            yield from ((key, change) for change in changes)
        if not is_output:
            # A required field inside a new table, or one that is an alternative to a string, breaks no existing input.
            existing = {key for key, entry in old.items() if entry.get("type") != ["str"]}
            added = (key for key in new if key not in old and ("." not in key or key.rpartition(".")[0] in existing))
            yield from ((key, "is new and required") for key in added if new[key].get("required"))
    elif not _is_call_compatible(new, old):
        yield "", f"changed from {old} to {new}"


def _is_call_compatible(new: str, old: str) -> bool:
    """Return whether existing calls still work: new parameters must be optional and come last."""
    if new[0] != "(" or old[0] != "(":
        return new == old
    parameters, before = ([each for each in text[1:-1].split(", ") if each] for text in (new, old))
    kept = [each for each, earlier in zip(parameters, before, strict=False) if each in (earlier, f"{earlier}?")]
    return len(kept) == len(before) and all(each.endswith("?") for each in parameters[len(before) :])


def test_parameter_may_become_optional_but_not_required():
    assert _is_call_compatible(new="(a, b?)", old="(a, b)")
    assert not _is_call_compatible(new="(a, b)", old="(a, b?)")
    assert not _is_call_compatible(new="(a)", old="(a, b?)")


def _alternatives(kinds: list[str]) -> list[str]:
    """Split the name of an option's type, such as ``digits|mnist:PATH``, into what it accepts."""
    return [each for kind in kinds for each in kind.split("|")]


def _changes(old: dict[str, Any], new: dict[str, Any], *, is_output: bool) -> Iterator[str]:
    """Yield each incompatible change to an option or field."""
    if is_output:
        # A new enumeration value is compatible; a new type is not.
        is_enum = all(kind[0] == '"' for kind in old["type"])
        if kinds := [k for k in new["type"] if k not in old["type"] and k[0] != '"' and not (is_enum and k == "str")]:
            yield f"may also be {kinds}"
        return
    for key in ("type", "choices"):
        if lost := [
            each
            for each in _alternatives(old.get(key, ()))
            if each not in _alternatives(new.get(key, old[key])) and not _is_accepted_as_string(each, new)
        ]:
            yield f"no longer accepts {lost}"
    if new.get("required") and not old.get("required"):
        yield "became required"
    if "default" in old and old["default"] != new.get("default"):
        yield f"default changed from {old['default']!r} to {new.get('default')!r}"
    for key in ("many", "environment"):
        if key in old and old[key] != new.get(key):
            yield f"{key} changed from {old[key]} to {new.get(key)}"
    for key in (*LOWER_BOUNDS, *UPPER_BOUNDS, "pattern"):
        was_enum = all(each[0] == '"' for each in old.get("type", "?"))
        if key in new and not was_enum and not _allows(key, old.get(key), new[key]):
            yield f"{key} changed from {old.get(key)} to {new[key]}"


def _is_accepted_as_string(literal: str, new: dict[str, Any]) -> bool:
    """Return whether a former enumeration value is still accepted as a string."""
    return (
        literal[0] == '"' and "str" in new["type"] and re.match(new.get("pattern", ""), json.loads(literal)) is not None
    )


def _allows(key: str, old: Any, new: Any) -> bool:
    """Return whether the new constraint accepts everything that the old one did."""
    if old is None or key == "pattern":
        return bool(old == new)
    return bool(new <= old if key in LOWER_BOUNDS else new >= old)


@pytest.fixture(scope="module")
def current_surface() -> Surface:
    return surface()


def test_surface_is_compatible_with_the_last_release(current_surface: Surface) -> None:
    changes = breaking_changes(json.loads(RECORD.read_text()), current_surface)
    unintended = [line for line in changes if not line.startswith(INTENDED_CHANGES) and NEW_EXCHANGE not in line]
    assert not unintended, "\n".join(unintended)


@pytest.mark.slow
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
def test_removed_item_is_detected(current_surface: Surface, place: tuple[str, ...]) -> None:
    changed = copy.deepcopy(current_surface)
    *path, last = place
    inner = changed
    for name in path:
        inner = inner[name]
    del inner[last]
    assert breaking_changes(current_surface, changed) == [f"{' / '.join(place)}: was removed"]
    assert breaking_changes(changed, current_surface) in ([], [f"{' / '.join(place)}: is new and required"])


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({"type": ["int"], "le": 5}, {"type": ["int"], "le": 9}, []),
        ({"type": ["int"], "le": 5}, {"type": ["int"], "le": 4}, ["le changed from 5 to 4"]),
        ({"type": ["int"]}, {"type": ["int"], "ge": 0}, ["ge changed from None to 0"]),
        ({"type": ["int", "none"]}, {"type": ["int"]}, ["no longer accepts ['none']"]),
        ({"type": ["a|b:PATH"]}, {"type": ["a|c:DIR"]}, ["no longer accepts ['b:PATH']"]),
        ({"type": ["int"]}, {"type": ["int"], "required": True}, ["became required"]),
        ({"type": ["int"], "default": 1}, {"type": ["int"]}, ["default changed from 1 to None"]),
        ({"type": ["int"], "required": True}, {"type": ["int"], "default": 1}, []),
        ({"type": ["choice"], "choices": ["a"]}, {"type": ["choice"], "choices": ["a", "b"]}, []),
        (
            {"type": ["choice"], "choices": ["a", "b"]},
            {"type": ["choice"], "choices": ["a"]},
            ["no longer accepts ['b']"],
        ),
    ],
)
def test_narrowed_input_or_changed_default_is_detected(old: Surface, new: Surface, expected: list[str]) -> None:
    changes = breaking_changes({"given": {"file": {"key": old}}}, {"given": {"file": {"key": new}}})
    assert changes == [f"given / file / key: {each}" for each in expected]


def _struct_surface(types: dict[str, type], *, array_like: bool) -> Surface:
    struct = msgspec.defstruct("Message", list(types.items()), array_like=array_like)
    return {"formats": {"message": fields(struct)}}


@pytest.mark.parametrize(
    ("types", "expected"),
    [
        pytest.param({"term": int, "leader": str}, [], id="renamed"),
        pytest.param({"term": int, "node": bytes}, ["1: no longer accepts ['str']"], id="changed type"),
        pytest.param(
            {"node": str, "term": int}, ["0: no longer accepts ['int']", "1: no longer accepts ['str']"], id="reordered"
        ),
        pytest.param({"term": int}, ["1: was removed"], id="lost field"),
    ],
)
def test_array_struct_is_compared_by_position(types: dict[str, type], expected: list[str]) -> None:
    before = _struct_surface({"term": int, "node": str}, array_like=True)
    current = _struct_surface(types, array_like=True)
    assert breaking_changes(before, current) == [f"formats / message / {change}" for change in expected]


def test_renamed_field_of_map_struct_is_detected() -> None:
    before = _struct_surface({"node": str}, array_like=False)
    current = _struct_surface({"leader": str}, array_like=False)
    assert "formats / message / node: was removed" in breaking_changes(before, current)


def test_public_names_are_identical_under_all_import_paths() -> None:
    """A task that was written for an earlier release is a ``p2pfl_node.Task``, too."""
    assert {name for name in dir(p2pfl_node) if name in p2pfl_node.__all__} == set(p2pfl_node.__all__)
    for module, names in PYTHON.items():
        for name in names:
            assert getattr(p2pfl_node, name) is getattr(importlib.import_module(module), name)
    with pytest.raises(AttributeError, match="has no attribute 'Sight'"):
        _ = p2pfl_node.Sight  # type: ignore[attr-defined]


def test_compatibility_page_lists_all_public_names() -> None:
    page = (ROOT / "docs/reference/compatibility.md").read_text(encoding="utf-8")
    [row] = (line for line in page.splitlines() if line.startswith("| Python |"))
    assert set(re.findall(r"`(\w+)`", row)) == {"p2pfl_node", *p2pfl_node.__all__} - {"__version__"}


def test_response_may_gain_enum_value_but_not_type() -> None:
    def response(*kinds: str) -> Surface:
        return {"answers": {"status": {"role": {"type": list(kinds)}}}}

    assert breaking_changes(response('"leader"'), response('"leader"', '"observer"')) == []
    assert breaking_changes(response("str"), response("none", "str")) == [
        "answers / status / role: may also be ['none']"
    ]


def test_signature_may_only_gain_trailing_optional_parameters() -> None:
    def function(*parameters: str) -> Surface:
        return {"python": {"f": f"({', '.join(parameters)})"}}

    assert breaking_changes(function("self", "a"), function("self", "a", "b?")) == []
    for other in (function("self"), function("self", "a", "b"), function("self", "b", "a")):
        assert len(breaking_changes(function("self", "a"), other)) == 1
