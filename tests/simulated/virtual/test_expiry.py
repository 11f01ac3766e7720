"""A node whose certificate has expired or is revoked leaves the leadership and the rounds, until it is renewed."""

from datetime import timedelta
from pathlib import Path

import pytest

from tests.simulated.virtual.certificates import expire_certificate, renew_certificate
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.credentials_helpers import renew, run_pki
from tests.simulated.virtual.loop import on_virtual_time

HANDOVER_S = 5.0


async def assert_others_take_over(cluster: Cluster, leader: str, within_s: float = 10.0) -> None:
    await cluster.until(lambda: cluster.leader not in (None, leader), within_s=HANDOVER_S)
    await cluster.until(lambda: not cluster[leader]._core.is_leading, within_s=HANDOVER_S)
    await cluster.run_rounds(1, *(cluster.configs.keys() - {leader}), within_s=within_s)
    await cluster.run_rounds(2, *(cluster.configs.keys() - {leader}), within_s=60)
    assert cluster.lineage[-1].updates == 3


# A leader whose clock is slow does not notice the expiry, like one of release 0.3. With a fast one, only it does.
@pytest.mark.release
@pytest.mark.parametrize(("is_anchored", "skew_s"), [(False, 0), (True, 0), (False, -600), (False, 600)])
@on_virtual_time
async def test_expired_leader_hands_over_and_rejoins_when_renewed(tmp_path: Path, is_anchored, skew_s) -> None:
    async with running(tmp_path, nodes=4, start=False) as cluster:
        authorities = {}
        if is_anchored:
            consortium = Consortium(cluster)
            consortium.found()
            authorities = consortium.authorities
        cluster.start()
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        cluster.skew[leader] = timedelta(seconds=skew_s)
        expire_certificate(cluster, leader, 6 + max(skew_s, 0), authorities.get(leader))
        await cluster.run(5)
        assert cluster.leader == leader
        # No round waits for the node, unless only it knows of the expiry.
        await assert_others_take_over(cluster, leader, 20 if skew_s > 0 else 10)
        if skew_s >= 0:
            problems = cluster[leader].status().problems
            assert any(each.kind == "certificate" and each.stops and "pki renew" in each.command for each in problems)

        renew_certificate(cluster, leader, authorities.get(leader))
        await cluster.until(lambda: cluster.lineage[-1].updates == 4)
        await cluster.run_rounds(1)
        assert not {each.kind for each in cluster[leader].status().problems} - {"clock"}


@on_virtual_time
async def test_revoked_leader_hands_over_and_rejoins_when_renewed(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4) as cluster:
        await cluster.wait_for_round(1)
        leader, authority = await cluster.wait_for_leader(), cluster.folder / "c" / "ca"
        run_pki("revoke", "--ca", authority, leader)
        cluster[min(cluster.configs.keys() - {leader})].revoke((authority / "revoked.pem").read_bytes())
        await assert_others_take_over(cluster, leader)
        assert "pki renew" in cluster.faults()[leader][0]
        renew(cluster, leader)
        await cluster.until(lambda: cluster.lineage[-1].updates == 4)
