"""New protocol features are sent only to nodes that support them; everything else is unchanged."""

import random

import msgspec
import pytest
from msgspec import UNSET, Struct, UnsetType

from appliance.common.settings import Privacy, TaskSettings
from appliance.common.study import Study
from appliance.protocol import versioning
from appliance.protocol.messages import ForwardedRequest, ModelStoredAck, RoundAnnouncement, SealingParameters
from appliance.protocol.requests import CommittedChange, RollBack
from appliance.protocol.versioning import downgrade_to, is_supported, required_features

SEEDS = range(50)
NUMBERS = range(1, 5)


@pytest.fixture
def features(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """An empty feature version table for the test to fill."""
    table: dict[str, int] = {}
    monkeypatch.setattr(versioning, "FEATURE_VERSIONS", table)
    return table


def test_declared_features_belong_to_current_or_next_protocol_version() -> None:
    assert all(1 < number <= versioning.PROTOCOL_VERSION + 1 for number in versioning.FEATURE_VERSIONS.values())


def test_required_features_of_study_and_request(features: dict[str, int]) -> None:
    study = Study("s", privacy=Privacy(exchange="sum"), task=TaskSettings(options={"columns": [{"xyz": 1}]}))
    features |= {'privacy.exchange = "sum"': 2, "task.options.columns.xyz": 3, "privacy.xyz": 4, "RollBack": 5}
    assert required_features(study) == {'privacy.exchange = "sum"': 2, "task.options.columns.xyz": 3}
    assert required_features(Study("s")) == {}
    assert required_features(RollBack(1)) == {"RollBack": 5}


def test_downgrade_removes_new_fields_from_nested_structs(features: dict[str, int]) -> None:
    digest = "sha256:" + "0" * 64
    terms = SealingParameters(bytes(256), deliver=True, encoding="int8")
    opening = RoundAnnouncement("c", "a", 1, 1, 1, digest, "s", bytes(32), 1, 1, 1, 1.0, terms)
    features["Opening.sealed.encoding"] = 2
    assert downgrade_to(opening, 2) == opening
    assert downgrade_to(opening, 1) == msgspec.structs.replace(
        opening, sealed=msgspec.structs.replace(terms, encoding=UNSET)
    )


def test_downgrade_leaves_operator_requests_intact(features: dict[str, int]) -> None:
    features |= {"RollBack.version": 2, "Steer.to": 2, "Stored": 2}
    asked = ForwardedRequest(bytes(16), RollBack(1))
    assert downgrade_to(asked, 1) == asked
    assert not is_supported(ModelStoredAck(1, 1, "sha256:" + "0" * 64), 1)
    assert is_supported(asked, 1)


@pytest.mark.parametrize("seed", SEEDS)
def test_older_node_decodes_downgraded_message(features: dict[str, int], seed: int) -> None:
    """Each release adds fields, and each node rejects fields that it doesn't know."""
    chance = random.Random(seed)
    since = {f"field{place}": chance.choice(NUMBERS) for place in range(chance.randint(1, 8))}
    features |= {f"Told.{name}": number for name, number in since.items() if number > 1}

    def told_by(number: int) -> type[Struct]:
        fields = [(name, int | UnsetType, UNSET) for name, first in since.items() if first <= number]
        return msgspec.defstruct("Told", fields, forbid_unknown_fields=True, tag=True, frozen=True)

    used = {name: place for place, name in enumerate(since) if chance.random() < 0.8}
    message = told_by(NUMBERS[-1])(**used)
    for number in NUMBERS:
        read = msgspec.msgpack.decode(msgspec.msgpack.encode(downgrade_to(message, number)), type=told_by(number))
        assert msgspec.to_builtins(read) == {"type": "Told"} | {k: v for k, v in used.items() if since[k] <= number}


def test_downgrade_leaves_entry_without_new_features_unchanged() -> None:
    committed = CommittedChange(bytes(16), "a", 0.0, RollBack(1))  # type: ignore[arg-type]
    assert downgrade_to(committed, 1) == committed
