"""Every stored log replays to the states that release 0.8 derived from it, and the upgrade keeps what it stores."""

import json

import pytest

from appliance.protocol.operator_requests import ProtocolUpgrade
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.compatibility.releases.replay import ARCHIVES, HERE, hash_logs, replay, unpack_logs

GOLDEN_HASHES = json.loads((HERE / "replay_hashes.json").read_text())
UPGRADE = ProtocolUpgrade(protocol=PROTOCOL_VERSION, signatures={})

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("archive", ARCHIVES)
def test_stored_logs_replay_to_the_golden_hashes(archive, tmp_path):
    assert hash_logs(archive, tmp_path) == GOLDEN_HASHES[archive]


def contents(studies):
    return {
        name: (state.digest, state.state, list(state.lineage.models), dict(state.approvals), state.progress.terms)
        for name, state in studies.by_name.items()
    }


@pytest.mark.parametrize("archive", ARCHIVES)
def test_upgrade_keeps_every_stored_study_and_its_warning(archive, tmp_path):
    studies = replay(unpack_logs(archive, tmp_path)[1])
    before = contents(studies)
    biased = [each for each in studies.by_name.values() if each.limits_rows_per_person and each.lineage.tracker.best]

    for name, state in studies.by_name.items():
        if state.study.is_private_script:  # it ends, with all that it has
            digest, _, *rest = before[name]
            before[name] = (digest, "finished", *rest)

    studies.upgrade(UPGRADE)

    assert contents(studies) == before
    assert all(studies.by_name[each.study.name].limits_rows_per_person for each in biased)


@pytest.mark.parametrize(("cluster", "is_kept"), [("sum-1", False), ("sum-7", True)])
def test_upgrade_keeps_only_a_sum_that_this_release_decodes(cluster, is_kept, tmp_path):
    unpack_logs("upgraded/6cb9b9b3.tar.xz", tmp_path)
    studies = replay(tmp_path / cluster / "node0/state")
    masked_sum = studies.masked_sum

    studies.upgrade(UPGRADE)

    assert studies.masked_sum == (masked_sum if is_kept else None)
    assert studies.build_plan(studies.by_name[masked_sum.study]).first_cohort == masked_sum.members
