"""New protocol features are sent only to nodes that support them; everything else is unchanged."""

import random

import msgspec
import pytest
from msgspec import UNSET, Struct, UnsetType

from appliance.protocol import versioning
from appliance.protocol.messages import ForwardedRequest, ModelStoredAck, RoundAnnouncement, SealingParameters
from appliance.protocol.operator_requests import CommittedChange, RollBack
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.versioning import downgrade_to, is_supported, required_features

SEEDS = range(50)
VERSIONS = range(1, 5)


@pytest.fixture
def features(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """An empty feature version table for the test to fill."""
    table: dict[str, int] = {}
    monkeypatch.setattr(versioning, "FEATURE_VERSIONS", table)
    return table


def test_declared_features_belong_to_current_or_next_protocol_version() -> None:
    assert all(1 < version <= versioning.PROTOCOL_VERSION + 1 for version in versioning.FEATURE_VERSIONS.values())


def test_required_features_of_study_and_request(features: dict[str, int]) -> None:
    study = Study("s", privacy=Privacy(exchange="sum"), task=TaskSettings(options={"columns": [{"xyz": 1}]}))
    features |= {'privacy.exchange = "sum"': 2, "task.options.columns.xyz": 3, "privacy.xyz": 4, "RollBack": 5}
    assert required_features(study) == {'privacy.exchange = "sum"': 2, "task.options.columns.xyz": 3}
    assert required_features(Study("s")) == {}
    assert required_features(RollBack(1)) == {"RollBack": 5}


def test_downgrade_removes_new_fields_from_nested_structs(features: dict[str, int]) -> None:
    digest = "sha256:" + "0" * 64
    sealing = SealingParameters(bytes(256), deliver=True, encoding="int8")
    announcement = RoundAnnouncement("c", "a", 1, 1, 1, digest, "s", bytes(32), 1, 1, 1, 1.0, sealing)
    features["Opening.sealed.encoding"] = 2
    assert downgrade_to(announcement, 2) == announcement
    assert downgrade_to(announcement, 1) == msgspec.structs.replace(
        announcement, sealed=msgspec.structs.replace(sealing, encoding=UNSET)
    )


def test_downgrade_leaves_operator_requests_intact(features: dict[str, int]) -> None:
    features |= {"RollBack.version": 2, "Steer.to": 2, "Stored": 2}
    request = ForwardedRequest(bytes(16), RollBack(1))
    assert downgrade_to(request, 1) == request
    assert not is_supported(ModelStoredAck(1, 1, "sha256:" + "0" * 64), 1)
    assert is_supported(request, 1)


@pytest.mark.parametrize("seed", SEEDS)
def test_older_node_decodes_downgraded_message(features: dict[str, int], seed: int) -> None:
    """Each release adds fields, and each node rejects fields that it doesn't know."""
    rng = random.Random(seed)
    since = {f"field{index}": rng.choice(VERSIONS) for index in range(rng.randint(1, 8))}
    features |= {f"Told.{name}": version for name, version in since.items() if version > 1}

    def struct_for_version(version: int) -> type[Struct]:
        fields = [(name, int | UnsetType, UNSET) for name, first in since.items() if first <= version]
        return msgspec.defstruct("Told", fields, forbid_unknown_fields=True, tag=True, frozen=True)

    used = {name: index for index, name in enumerate(since) if rng.random() < 0.8}
    message = struct_for_version(VERSIONS[-1])(**used)
    for version in VERSIONS:
        read = msgspec.msgpack.decode(
            msgspec.msgpack.encode(downgrade_to(message, version)), type=struct_for_version(version)
        )
        assert msgspec.to_builtins(read) == {"type": "Told"} | {k: v for k, v in used.items() if since[k] <= version}


def test_downgrade_leaves_entry_without_new_features_unchanged() -> None:
    committed = CommittedChange(bytes(16), "a", 0.0, RollBack(1))  # type: ignore[arg-type]
    assert downgrade_to(committed, 1) == committed
