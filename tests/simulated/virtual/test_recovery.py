"""Recovery from permanent quorum loss: the survivors form a new cluster, which returning old nodes can't disturb."""

import json
from pathlib import Path

import pytest

from appliance.cluster.consensus import wal
from appliance.cluster.raft.disaster_recovery import RECOVERY_TERM_STEP
from appliance.evidence import check
from appliance.protocol.settings import Privacy, Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import read_evidence
from tests.simulated.virtual.recovery_helpers import add, recover, rejoin


def drop_last_evidence_record(state: Path) -> None:
    """Remove the last evidence record, as if it was lost or never written."""
    content = (state / "evidence").read_bytes()
    ends = [0]
    while ends[-1] < len(content):
        ends.append(wal.decode_frame(content, ends[-1])[1])
    (state / "evidence").write_bytes(content[: ends[-2]])


def ledger_rounds(state: Path) -> int:
    """Return the number of rounds in a site's privacy ledger, for its only study."""
    [account] = json.loads((state / "trainer" / "privacy" / "digits.json").read_text()).values()
    return int(account["spent"]["rounds"])


@pytest.mark.release
@on_virtual_time
async def test_survivors_form_new_cluster_and_lost_nodes_rejoin(tmp_path: Path) -> None:
    rounds, privacy = (
        Rounds(last=100, interval_s=3.0, deadline_s=60.0),
        Privacy("sealed", trusted_sites=True, epsilon=50.0),
    )
    async with running(tmp_path, nodes=5, rounds=rounds, privacy=privacy) as cluster:
        await cluster.wait_for_round(2)
        *survivors, fourth, fifth = sorted(cluster.configs)
        cluster.kill(fourth)
        cluster.kill(fifth)
        await cluster.run(5)
        committed = len(cluster.lineage)
        await cluster.run(10)
        assert len(cluster.lineage) == committed, "three of five are no quorum"
        for name in survivors:
            cluster.kill(name)
        cluster.allow_file_loss()
        spent = {name: ledger_rounds(cluster.state_dirs[name]) for name in survivors}
        first = recover(cluster, *survivors)
        drop_last_evidence_record(cluster.state_dirs[first])
        cluster.start(first)
        await cluster.until(lambda: cluster.leader == first)
        for name in survivors:
            if name != first:
                await rejoin(cluster, first, name)
        await cluster.run_rounds(1)
        assert cluster.lineage[-1].updates == 3
        assert cluster.lineage[-1].term // RECOVERY_TERM_STEP == 1
        for name in survivors:
            assert spent[name] <= ledger_rounds(cluster.processes[name].config.state) <= len(cluster.lineage)

        # The other two nodes return, unaware of the recovery.
        cluster.start(fourth, fifth)
        await cluster.run_rounds(2, *survivors)
        for name in survivors:
            assert cluster[name].members().voters.keys() == set(survivors)
        assert {cluster[name].status().leader for name in (fourth, fifth)} == {None}

        # A node with its old log stays a learner. Without the old log, both nodes join.
        await add(cluster, first, fourth)
        await cluster.run(5)
        assert fourth in cluster[first].members().learners
        for name in (fourth, fifth):
            cluster.kill(name)
            await rejoin(cluster, first, name)
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 5

        evidence = tmp_path / "evidence.json"
        evidence.write_bytes(await read_evidence(cluster, first, "toy"))
        model = tmp_path / "model.safetensors"
        model.write_bytes((await cluster[first].find_model(str(committed - 1), "toy"))[1][:])
        lines = check.check(evidence, tmp_path / "c/node0/tls/ca.pem", [model])
        _, *members, model_line, _ = lines
        (unsigned,) = (line for line in lines if line.startswith("UNSIGNED"))
        assert members[2].startswith(f"RECOVERY by {first}")
        members = [each.split(";")[0] for each in members[:2]]
        prefix = "founding members, to be confirmed independently: "
        assert members == [f"{prefix}node0, node1, node2, node3, node4", f"{prefix}{first}"]
        assert unsigned.startswith("UNSIGNED")
        assert unsigned.endswith(": 1 versions, decisions of 0 sites")
        assert model_line == f"{model} is version {committed - 1}, UNSIGNED"
        with pytest.raises(check.VerificationError, match="UNSIGNED"):
            check.check(
                evidence, tmp_path / "c/node0/tls/ca.pem", [], root=check.RootOfTrust([cluster.configs, [first]])
            )
