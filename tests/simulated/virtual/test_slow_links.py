"""Slow is not dead: rounds, initial models and catching up on links that take far longer than any timeout."""

import contextlib
import gc
import shutil
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from appliance.common.timing import CongestionGrace
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Aggregation, Delivery, Envelopes, Privacy, Rounds
from tests.simulated.virtual.cluster import LARGE_TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request, toy_study

MODEL_BYTES = 1.4e6
RATE = 50e3
"""One model takes 28 s."""
SUM, SEALED = Privacy("sum"), Privacy("sealed")


def slow_cluster(folder, privacy=SUM, deadline_s=1200.0, **settings):
    rounds = Rounds(interval_s=0.0, deadline_s=deadline_s)
    return running(folder, task=LARGE_TOY, privacy=privacy, rounds=rounds, **settings)


def limit(cluster, rate=RATE):
    cluster.network.bytes_per_s = dict.fromkeys(cluster.configs, rate)


async def until_transferring(cluster, name):
    await cluster.until(lambda: (each := cluster[name].status().nodes[name].transfer) and each.done > each.total / 4)


@pytest.mark.release
@on_virtual_time
async def test_sharded_round_takes_about_the_all_reduce_bound(tmp_path):
    async with slow_cluster(tmp_path) as cluster:
        limit(cluster)
        await cluster.wait_for_round(2, within_s=400)
        began, sent = cluster.loop.time(), cluster.network.sent.copy()
        await cluster.run_rounds(1, within_s=100)
        bound_s = 1.6 * MODEL_BYTES / RATE
        assert bound_s < cluster.loop.time() - began < 1.4 * bound_s
        sent = cluster.network.sent - sent
        assert sent.pop(cluster.leader) < 2.3 * MODEL_BYTES  # with its announcements; one aggregator sends 4 models
        assert max(sent.values()) < 1.7 * MODEL_BYTES
        assert [model.updates for model in cluster.lineage] == [0, 5, 5, 5]
        assert len({model.term for model in cluster.lineage}) == 1
        last = cluster[cluster.leader].lineage()[-1]
        assert last.training_s < 2 < bound_s < last.transfer_s
        assert last.training_s + last.transfer_s + last.waiting_s == pytest.approx(last.duration_s)
        assert not [problem for node in cluster.up.values() for problem in node.status().problems]


@pytest.mark.release
@on_virtual_time
async def test_rounds_through_the_leader_include_all_sites(tmp_path):
    async with slow_cluster(tmp_path, SEALED, nodes=3) as cluster:
        await cluster.wait_for_round(0)
        limit(cluster)
        await cluster.wait_for_round(3, within_s=900)
        assert [model.updates for model in cluster.lineage] == [0, 3, 3, 3]
        assert len({model.term for model in cluster.lineage}) == 1
        assert not cluster.find_logs("retrying")


@pytest.mark.release
@pytest.mark.parametrize("privacy", [SUM, SEALED])
@on_virtual_time
async def test_cut_connections_resume_at_their_offset(tmp_path, privacy):
    """No connection lasts for a quarter of a model."""
    async with slow_cluster(tmp_path, privacy, nodes=3) as cluster:
        limit(cluster)
        for _ in range(150):
            await cluster.run(6.0)
            cluster.network.resets += 1
            if len(cluster.lineage) > 2:
                break
        assert [model.updates for model in cluster.lineage[:3]] == [0, 3, 3]


@pytest.mark.release
@pytest.mark.parametrize("is_leader", [False, True])
@on_virtual_time
async def test_short_outage_in_a_long_transfer_does_not_restart_it(tmp_path, is_leader):
    async with slow_cluster(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        limit(cluster)
        site = next(name for name in cluster.configs if (name == cluster.leader) == is_leader)
        await cluster.run(15.0)
        cluster.network.reset_connections()
        await cluster.run(15.0)
        cluster.network.partition([site], cluster.configs)
        await cluster.run(4.0)
        cluster.network.heal()
        await cluster.wait_for_round(2)
        assert (cluster.lineage[2].updates, cluster.lineage[2].term) == (5, cluster.lineage[1].term)
        assert not cluster.find_logs("retrying")


@pytest.mark.release
@on_virtual_time
async def test_leader_that_dies_in_a_long_transfer_is_replaced_within_seconds(tmp_path):
    async with slow_cluster(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        limit(cluster)
        await cluster.run(15.0)
        cluster.kill(old := cluster.leader)
        await cluster.until(lambda: cluster.leader not in (None, old), within_s=8.0)


def deleted_bytes(folder):
    """Return the disk space of the files below a folder that are deleted, but still open."""
    total = 0
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            if link.readlink().is_relative_to(folder) and not (status := link.stat()).st_nlink:
                total += 512 * status.st_blocks
    return total


@pytest.mark.ci_cases("delete-privacy0")
@pytest.mark.parametrize("privacy", [SUM, SEALED])
@pytest.mark.parametrize("action", ["pause", "delete"])
@on_virtual_time
async def test_abandoned_round_ends_its_transfers_and_frees_its_files(tmp_path, privacy, action, request):
    """The garbage collector may not run for hours, so nothing may depend on it."""
    request.addfinalizer(gc.enable)
    gc.disable()
    async with slow_cluster(tmp_path, privacy, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        limit(cluster)
        await cluster.run(25.0)
        await submit_request(cluster, cluster.leader, SetStudyState("toy", action))
        await cluster.run(3.0 if privacy is SUM else 200.0)  # an envelope does not show its study
        assert not any(view.transfer for node in cluster.up.values() for view in node.status().nodes.values())
        assert deleted_bytes(tmp_path) < (1 if privacy is SUM else 1.1 * MODEL_BYTES)  # the leader's accepted update
        assert not list(tmp_path.rglob(".arriving.*"))
        assert not cluster.faults()


@pytest.mark.release
@on_virtual_time
async def test_node_names_its_size_limit_once_a_server_optimizer_outgrows_it(tmp_path):
    async with slow_cluster(tmp_path, start=False, aggregation=Aggregation("fedadam")) as cluster:
        cluster.configure(["node4"], envelopes=Envelopes(max_message_mib=2))
        cluster.start("node0", "node1", "node2", "node3")
        await cluster.wait_for_round(2)
        cluster.start("node4")
        await cluster.until(lambda: "max_message_mib" in str(cluster.faults().get("node4")), within_s=20)


@pytest.mark.release
@on_virtual_time
async def test_site_on_a_tenth_of_the_rate_is_in_every_round_and_downloads_no_model_twice(tmp_path):
    async with slow_cluster(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        slow = next(name for name in cluster.configs if name != cluster.leader)
        limit(cluster, 10 * RATE)
        cluster.network.bytes_per_s[slow] = RATE
        downloads = len(cluster.find_logs("downloading model"))
        await cluster.run_rounds(3, within_s=300)
        assert {model.updates for model in cluster.lineage[1:]} == {5}
        assert len(cluster.find_logs("downloading model")) == downloads


@pytest.mark.release
@on_virtual_time
async def test_site_that_is_too_slow_for_the_deadline_is_left_out_without_retraining(tmp_path):
    async with slow_cluster(tmp_path, deadline_s=60.0) as cluster:
        await cluster.wait_for_round(1)
        slow = next(name for name in cluster.configs if name != cluster.leader)
        cluster.network.bytes_per_s[slow] = RATE / 5
        await cluster.wait_for_round(2, cluster.leader, within_s=100)
        assert (cluster.lineage[2].updates, cluster.lineage[2].absent) == (4, {slow: "late"})
        assert cluster.lineage[2].waiting_s > 55
        assert not cluster.find_logs("repeating training")


@pytest.mark.release
@pytest.mark.parametrize("seal", ["rsa", "rsa+mlkem768"])
@on_virtual_time
async def test_node_catches_up_from_several_members_at_once(tmp_path, seal):
    async with slow_cluster(tmp_path, start=False) as cluster:
        cluster.configure(cluster.configs, envelopes=Envelopes(seal=seal))
        cluster.start("node0", "node1", "node2", "node3")
        await cluster.wait_for_round(2)
        cluster.observer.training_s = lambda *_: 100.0
        await cluster.run_rounds(1, within_s=200)
        limit(cluster)
        del cluster.network.bytes_per_s["node4"]
        cluster.start("node4")
        await cluster.until(lambda: cluster.has_model("node4", cluster.lineage[-1]), within_s=0.6 * MODEL_BYTES / RATE)
        assert len(cluster["node4"].status().network.bytes_received) == 4


@pytest.mark.release
@on_virtual_time
async def test_every_node_shows_each_sites_transfer(tmp_path):
    async with slow_cluster(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        limit(cluster)
        await until_transferring(cluster, "node0")
        for node in cluster.up.values():
            for view in node.status().nodes.values():
                assert view.transfer.total == pytest.approx(1.6 * MODEL_BYTES, rel=0.02)
                assert view.transfer.bytes_per_s == pytest.approx(RATE, rel=0.35)
                assert 0.9 * MODEL_BYTES / RATE < view.transfer.left_s < 2 * MODEL_BYTES / RATE
                assert "kbit/s" in view.text


@pytest.mark.release
@on_virtual_time
async def test_followers_do_not_report_the_envelopes_that_they_relay(tmp_path):
    async with slow_cluster(tmp_path, SEALED, delivery=Delivery(window_s=0.5)) as cluster:
        await cluster.wait_for_round(0)
        limit(cluster)
        leader, has_relayed = cluster[cluster.leader], False
        while leader._core.aggregator.phase.name != "REPLICATING":
            await cluster.run(1.0)
            followers = [node.status() for node in cluster.up.values() if node is not leader]
            has_relayed |= any(status.nodes[status.node].transfer for status in followers)
            if leader._core.aggregator.phase.name == "COLLECTING":
                assert not any(leader.status().nodes[status.node].transfer for status in followers)
        assert has_relayed


@pytest.mark.release
@pytest.mark.parametrize(("owners", "models"), [(5, 1.6), (1, 8)])
@on_virtual_time
async def test_status_names_a_deadline_that_fits(tmp_path, owners, models):
    async with slow_cluster(tmp_path, deadline_s=20.0 * models, start=False) as cluster:
        cluster.network.outbound_only = frozenset(sorted(cluster.configs)[owners:])
        cluster.start()
        await cluster.run(15.0)
        await cluster.run_rounds(1)
        limit(cluster)

        def advice(node):
            return [each.todo for each in node.status().problems if each.kind == "deadline-too-short"]

        await cluster.until(lambda: all(map(advice, cluster.up.values())), within_s=20)
        value = float(advice(cluster["node0"])[0].partition("deadline_s = ")[2].split()[0])
        assert models * MODEL_BYTES / RATE < value < 4 * models * MODEL_BYTES / RATE
        cluster.network.bytes_per_s.clear()
        await cluster.until(lambda: not any(map(advice, cluster.up.values())))


def deadline_warning(node):
    return node.status().studies[0].slow_round


@pytest.mark.release
@pytest.mark.parametrize("deadline_s", [20.0, 40.0, 48.0])
@on_virtual_time
async def test_deadline_warning_names_the_slow_site_and_stays_until_its_link_is_fast(tmp_path, deadline_s):
    """A round with the slow site needs about 49 s, and is estimated at 45 s. With 20 s it is left out."""
    async with slow_cluster(tmp_path, deadline_s=deadline_s) as cluster:
        await cluster.wait_for_round(2)
        slow, observer = sorted(cluster.configs.keys() - {cluster.leader})[:2]
        cluster.network.bytes_per_s[slow] = RATE
        await cluster.until(lambda: (each := deadline_warning(cluster[observer])) and each.sites, within_s=150)
        for _ in range(75):
            await cluster.run(2.0)
            assert deadline_warning(cluster[observer]).sites == (slow,)
        [text] = [each.what for each in cluster[observer].status().problems if each.kind == "deadline-too-short"]
        assert slow in text
        cluster.network.bytes_per_s.clear()
        await cluster.until(lambda: not any(map(deadline_warning, cluster.up.values())), within_s=100)


@contextlib.asynccontextmanager
async def slow_site_returning(folder, deadline_s, training_s):
    """Yield the cluster and a site that has missed some rounds. It needs 28 s to download, and 12 s to exchange."""
    rounds, delivery = Rounds(interval_s=0.0, deadline_s=deadline_s, grace_s=0.0), Delivery(compression="int8")
    async with running(folder, task=LARGE_TOY, privacy=SUM, rounds=rounds, delivery=delivery) as cluster:
        cluster.observer.training_s = lambda *_: training_s
        await cluster.wait_for_round(1)
        slow = min(cluster.configs.keys() - {cluster.leader})
        cluster.kill(slow)
        await cluster.run_rounds(3, within_s=200)
        cluster.network.bytes_per_s[slow] = RATE
        cluster.start(slow)
        yield cluster, slow


@pytest.mark.release
@on_virtual_time
async def test_download_of_missed_models_yields_to_the_rounds_and_still_finishes(tmp_path):
    async with slow_site_returning(tmp_path, deadline_s=57.0, training_s=8.0) as (cluster, slow):
        missed = {model.digest for model in cluster.lineage[-3:-1]}
        await cluster.until(lambda: cluster.lineage[-1].updates == 5, within_s=110)
        returned = len(cluster.lineage)
        await cluster.until(lambda: missed & cluster[slow]._core.stored, within_s=200)
        assert len(cluster.lineage) > returned
        assert all(model.updates == 5 and model.duration_s < 25 for model in cluster.lineage[returned:])


@pytest.mark.release
@on_virtual_time
async def test_download_of_missed_models_causes_no_deadline_warning(tmp_path):
    async with slow_site_returning(tmp_path, deadline_s=40.0, training_s=8.0) as (cluster, slow):
        await cluster.until(lambda: [model.updates for model in cluster.lineage[-2:]] == [5, 5], within_s=200)
        await cluster.run(2.0)
        assert cluster[slow]._core.retention.missing_models(cluster[slow]._core.studies)
        for _ in range(25):
            assert not any(map(deadline_warning, cluster.up.values()))
            await cluster.run(2.0)


@pytest.mark.release
@on_virtual_time
async def test_deadline_warning_adds_the_training_time_to_a_download(tmp_path):
    """The download alone would fit."""
    async with slow_site_returning(tmp_path, deadline_s=45.0, training_s=35.0) as (cluster, slow):
        await cluster.run_rounds(2, within_s=200)
        assert deadline_warning(cluster[cluster.leader]).sites == (slow,)


@pytest.mark.release
@on_virtual_time
async def test_slow_site_unmasks_the_sum_although_the_leader_has_rotated_its_key(tmp_path):
    async with slow_cluster(
        tmp_path, envelopes=Envelopes(key_rounds=1), delivery=Delivery(compression="int8")
    ) as cluster:
        await cluster.wait_for_round(1)
        slow = min(cluster.configs.keys() - {cluster.leader})
        cluster.network.bytes_per_s[slow] = RATE
        await cluster.run_rounds(1, within_s=100)
        first = len(cluster.lineage)
        await cluster.run_rounds(3, within_s=200)
        assert all(model.updates == 5 and model.duration_s < MODEL_BYTES / RATE for model in cluster.lineage[first:])


@pytest.mark.release
@on_virtual_time
async def test_deadline_warning_counts_a_returning_sites_download_once(tmp_path):
    async with slow_site_returning(tmp_path, deadline_s=36.0, training_s=3.0) as (cluster, slow):
        warnings = []
        for _ in range(50):
            await cluster.run(2.0)
            warnings += filter(None, [deadline_warning(cluster[cluster.leader])])
        assert {warning.sites for warning in warnings} == {(slow,)}
        assert 36 < max(warning.training_s + warning.transfer_s for warning in warnings) < 50


@pytest.mark.release
@on_virtual_time
async def test_estimate_that_a_round_has_refuted_raises_no_second_warning(tmp_path):
    """With sealed updates, the estimate assumes that the slow link is the leader's."""
    async with slow_cluster(tmp_path, SEALED, deadline_s=200.0) as cluster:
        await cluster.wait_for_round(1)
        cluster.network.bytes_per_s[min(cluster.configs.keys() - {cluster.leader})] = RATE
        await cluster.run_rounds(2, within_s=400)
        for _ in range(30):
            await cluster.run(5.0)
            assert not any(map(deadline_warning, cluster.up.values()))


@pytest.mark.release
@on_virtual_time
async def test_deadline_warning_follows_the_slow_link_to_another_site(tmp_path):
    async with slow_cluster(tmp_path, deadline_s=20.0) as cluster:
        await cluster.wait_for_round(2)
        first, second, observer = sorted(cluster.configs.keys() - {cluster.leader})[:3]

        def named():
            return (warning := deadline_warning(cluster[observer])) and warning.sites

        cluster.network.bytes_per_s = {first: RATE}
        await cluster.until(lambda: named() == (first,), within_s=100)
        cluster.network.bytes_per_s = {second: RATE}
        cluster.observer.training_s = lambda _, name: 60.0 if name == first else 1.0
        await cluster.until(lambda: named() == (second,), within_s=150)


@pytest.mark.release
@on_virtual_time
async def test_deadline_warning_names_no_site_on_equal_links(tmp_path):
    async with slow_cluster(tmp_path, deadline_s=45.0) as cluster:
        await cluster.wait_for_round(2)
        limit(cluster)
        await cluster.until(lambda: deadline_warning(cluster["node0"]), within_s=100)
        for _ in range(60):
            await cluster.run(2.0)
            assert deadline_warning(cluster["node0"]).sites == ()


@pytest.mark.release
@on_virtual_time
async def test_site_that_trains_too_long_or_fails_in_a_transfer_causes_no_deadline_warning(tmp_path):
    async with slow_cluster(tmp_path, deadline_s=40.0) as cluster:
        await cluster.wait_for_round(2)
        limit(cluster, 4 * RATE)
        straggler, victim, observer = sorted(cluster.configs.keys() - {cluster.leader})[:3]
        cluster.observer.training_s = lambda _, name: 100.0 if name == straggler else 1.0
        for step in range(70):
            if step == 35:
                await until_transferring(cluster, victim)
                cluster.kill(victim)
            await cluster.run(2.0)
            assert deadline_warning(cluster[observer]) is None


@pytest.mark.release
@on_virtual_time
async def test_rounds_that_fit_their_deadline_get_no_warning(tmp_path):
    async with slow_cluster(tmp_path, deadline_s=80.0) as cluster:
        await cluster.wait_for_round(2)
        cluster.network.bytes_per_s[min(cluster.configs.keys() - {cluster.leader})] = RATE
        for _ in range(75):
            await cluster.run(2.0)
            assert not any(map(deadline_warning, cluster.up.values()))
        assert {model.updates for model in cluster.lineage[1:]} == {5}


@pytest.mark.release
@on_virtual_time
async def test_eight_bits_need_a_quarter_of_the_bytes_and_survive_the_leaders_death(tmp_path):
    privacy = Privacy("sum", site_metrics="shared")
    async with slow_cluster(tmp_path, privacy, delivery=Delivery(compression="int8")) as cluster:
        await cluster.wait_for_round(2)
        limit(cluster, RATE / 2)
        await cluster.run_rounds(1, within_s=100)
        sent = cluster.network.sent.copy()
        await cluster.run_rounds(1, within_s=100)
        sent = cluster.network.sent - sent
        del sent[cluster.leader]  # it includes the announcements
        assert 0.4 * MODEL_BYTES < max(sent.values()) < 0.5 * MODEL_BYTES
        await until_transferring(cluster, cluster.leader)
        cluster.kill(cluster.leader)
        grace_period_s = 240
        await cluster.run_rounds(1, within_s=grace_period_s + 100)
        assert (cluster.lineage[-1].updates, cluster.lineage[-1].rolled_back_to) == (4, None)


@pytest.mark.release
@on_virtual_time
async def test_lagging_node_pulls_a_snapshot_that_takes_longer_than_any_timeout(tmp_path):
    async with running(tmp_path, rounds=Rounds(interval_s=0.0, last=12), compact_after=6) as cluster:
        await cluster.wait_for_round(1)
        name = next(name for name in cluster.configs if name != cluster.leader)
        cluster.kill(name)
        await cluster.until(lambda: cluster[cluster.leader].status().studies[0].state == "finished", within_s=200)
        snapshot_bytes = len(cluster[cluster.leader]._services.consensus.snapshot())
        cluster.network.large_bytes, cluster.network.bytes_per_s[name] = 2000, snapshot_bytes / 12
        cluster.start(name)
        await cluster.until(lambda: name in cluster.up and cluster[name].lineage()[-1].round >= 12, within_s=90)
        received = cluster[name].status().network.bytes_received
        del received[cluster.leader]  # it includes the announcements
        assert snapshot_bytes <= max(received.values()) < 2 * snapshot_bytes


@on_virtual_time
async def test_disk_without_room_for_a_round_is_named_and_refuses_a_study(tmp_path, monkeypatch):
    async with slow_cluster(tmp_path, nodes=3) as cluster:
        await cluster.wait_for_round(1)
        usage = shutil.disk_usage(tmp_path)
        small = usage._replace(free=int(3 * MODEL_BYTES))
        monkeypatch.setattr(shutil, "disk_usage", lambda path: small if "node2" in Path(path).parts else usage)

        def named(node):
            return [each.node for each in node.status().problems if "disk is full" in each.what]

        await cluster.until(lambda: all(named(node) == ["node2"] for node in cluster.up.values()))
        with pytest.raises(OperatorError, match="the disk is full"):
            await start(cluster, "node2", toy_study("second"))
        assert [study.name for study in cluster["node0"].status().studies] == ["toy"]
        monkeypatch.undo()
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 3


@pytest.mark.release
@on_virtual_time
async def test_leader_that_is_cut_off_after_a_long_transfer_steps_down_when_its_grace_ends(tmp_path):
    async with slow_cluster(tmp_path, nodes=3, privacy=SEALED) as cluster:
        limit(cluster)
        await cluster.wait_for_round(1, within_s=400)
        leader = cluster.leader
        timeout_s = cluster.configs[leader].consensus.election_timeout_s
        cluster.network.partition([leader], cluster.configs.keys() - {leader})
        await cluster.run(CongestionGrace.MAX_S - timeout_s)
        assert cluster[leader].status().leader == leader
        await cluster.until(lambda: cluster[leader].status().leader != leader, within_s=3 * timeout_s)
