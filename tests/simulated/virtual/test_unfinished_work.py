"""No study loses work to another study, or depends on one node. A virtual second stands for minutes."""

import pytest
from msgspec.structs import replace

from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy, Training
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member, set_approval, start, submit_request
from tests.simulated.virtual.restores import is_restoring, restore
from tests.simulated.virtual.table_studies import ROWS, consortium, export_table, is_finished, states, study

NODES = tuple(f"node{number}" for number in range(7))


def set_training_times(cluster, seconds, **by_site):
    def training_s(_, site):
        return by_site.get(site, seconds) if cluster.observer.starting.kind == "train" else 0.1

    cluster.observer.training_s = training_s


def pending_updates(cluster, site):
    return {update.study for update in cluster[site]._services.updates.load()}


async def interrupt_second_round(cluster, model):
    """Pause a study when node0 and node1 have finished its second round."""
    set_training_times(cluster, 0.2, node2=4.0)
    await start(cluster, "node0", model)
    await cluster.until(lambda: states(cluster)[model.name].trained_rounds == 1)
    await cluster.run(1.5)
    await submit_request(cluster, "node0", SetStudyState(model.name, "pause"))
    assert model.name in pending_updates(cluster, "node1")


async def run_count(cluster):
    await start(
        cluster, cluster.leader, study("count", "count", privacy=Privacy("sum", sites=tuple(sorted(cluster.up))))
    )
    await cluster.until(lambda: is_finished(cluster, "count"))


@pytest.mark.release
@on_virtual_time
async def test_study_survives_an_outage_an_export_and_another_study(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        down, exporter, third = sites = tuple(sorted(cluster.up.keys() - {cluster.leader}))
        set_training_times(cluster, 0.2, **{down: 3.0})
        await start(cluster, third, study("model", "network", privacy=Privacy("sum", sites=sites)))
        await cluster.until(lambda: states(cluster)["model"].trained_rounds == 1)
        cluster.kill(down)
        await cluster.run(5)
        export_table(cluster, exporter, ROWS + 10)
        await run_count(cluster)
        cluster.start(down)
        await cluster.until(lambda: is_finished(cluster, "model"), 70)


@pytest.mark.parametrize("privacy", [Privacy("sealed"), Privacy("sum", epsilon=3.0)], ids=["sealed", "private"])
@on_virtual_time
async def test_update_survives_a_pause_another_study_an_export_and_a_crash(tmp_path, privacy):
    async with consortium(tmp_path, 3) as (cluster, _):
        await interrupt_second_round(cluster, study("model", "network", 3, privacy=privacy))
        await run_count(cluster)
        export_table(cluster, "node1", ROWS + 10)
        cluster.kill("node1")
        cluster.start("node1")
        await submit_request(cluster, "node0", SetStudyState("model", "resume"))
        await cluster.until(lambda: is_finished(cluster, "model"), 70)

        # Neither the ledger nor the record of trained samples seems to lack the round in which the update counted.
        state = states(cluster)["model"]
        assert [entry.updates for entry in state.lineage.entries[-4:]] == [3, 3, 3, 3]
        assert not any(state.progress.data.state_of(site).lacks_validation for site in cluster.up)
        assert not cluster.faults()


@pytest.mark.release
@on_virtual_time
async def test_refusal_and_deletion_remove_the_update_but_not_the_record_of_its_rows(tmp_path):
    async with consortium(tmp_path, 3) as (cluster, _):
        await interrupt_second_round(cluster, study("model", "network"))
        await set_approval(cluster, "node1", "model", approves=False)
        await cluster.until(lambda: not pending_updates(cluster, "node1"), 2)
        assert list(cluster.state_dirs["node1"].glob("trainer/analyses/sent-results/*"))
        assert pending_updates(cluster, "node0") == {"model"}

        await submit_request(cluster, "node0", SetStudyState("model", "delete"))
        await cluster.until(lambda: not list(cluster.state_dirs["node0"].glob("update/*")), 2)


@pytest.mark.release
@on_virtual_time
async def test_rounds_that_outlast_their_deadline_are_not_trained_twice(tmp_path):
    async with consortium(tmp_path, 3) as (cluster, _):
        set_training_times(cluster, 25.0)
        for seed, name in enumerate("ab"):
            await start(
                cluster, "node0", replace(study(name, deadline_s=10.0), training=Training(seed=seed, epochs=10))
            )
        await cluster.until(lambda: is_finished(cluster, "a", "b"), 135)


@pytest.mark.release
@on_virtual_time
async def test_round_that_needs_two_nights_ends_beside_a_daily_study(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        set_training_times(cluster, 0.2, node3=14.0)
        nightly = study("nightly", last=1, deadline_s=100.0, privacy=Privacy("sum", sites=NODES[1:4]))
        await start(cluster, "node0", replace(nightly, training=Training(epochs=20)))
        await cluster.wait_for_round(1)
        daily = study("daily", last=None, interval_s=30.0, privacy=Privacy("sum", sites=NODES[:3]))
        await start(cluster, "node0", daily)

        cluster.observer._expect = lambda *_: None  # it would judge a running mini-batch by the new hours
        for hours, seconds in ((), 10), (("22:00-06:00",), 20), ((), 10):  # virtual time starts at noon
            cluster.configure_trainer("node3", hours=hours)
            cluster["node3"].reload()
            await cluster.run(seconds)
        assert states(cluster)["daily"].trained_rounds
        assert states(cluster)["nightly"].trained_rounds == 1


@pytest.mark.release
@on_virtual_time
async def test_site_that_loads_slowly_takes_part_in_every_round(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        set_training_times(cluster, 0.5, node3=3.6)
        cluster["node3"]._services.trainer.load_s = 1.6
        for seed, name in enumerate("ab"):
            long = study(name, last=16, deadline_s=9.0)
            await start(cluster, "node0", replace(long, training=Training(seed=seed, epochs=10)))
        await cluster.until(lambda: is_finished(cluster, "a", "b"), 400)
        assert not any(model.absent for model in cluster.lineage if model.version > 1)


@pytest.mark.release
@pytest.mark.parametrize(("exchange", "load_s", "updates"), [("sum", 40, 4), ("sealed", 40, 4), ("sum", 1000, 3)])
@on_virtual_time
async def test_round_after_another_study_waits_for_a_load_up_to_a_limit(
    tmp_path, monkeypatch, exchange, load_s, updates
):
    monkeypatch.setattr("appliance.federation.rounds.site_jobs.MAX_LOAD_S", 1.0)
    async with consortium(tmp_path) as (cluster, _):
        await start(cluster, "node0", study("model", deadline_s=8.0, interval_s=10.0, privacy=Privacy(exchange)))
        await cluster.until(lambda: states(cluster)["model"].trained_rounds == 1)
        await start(cluster, "node0", study("other", last=1, deadline_s=15.0))
        await cluster.until(lambda: is_finished(cluster, "other"))
        cluster["node3"]._services.trainer.load_s = load_s
        await cluster.until(lambda: states(cluster)["model"].trained_rounds == 2, 110)
        assert states(cluster)["model"].lineage.head.updates == updates
        assert len(cluster.invariants.leaders) == 1
        assert not cluster.find_logs("commits no model")


@pytest.mark.release
@on_virtual_time
async def test_site_that_missed_a_first_round_takes_part_in_two_daily_studies(tmp_path):
    async with consortium(tmp_path) as (cluster, _):
        cluster["node3"]._services.trainer.load_s = 12
        for seed, name in enumerate("ab"):
            daily = study(name, last=3, deadline_s=8.0, interval_s=60.0)
            await start(cluster, "node0", replace(daily, training=Training(seed=seed)))
            await cluster.run(40)
        await cluster.until(lambda: is_finished(cluster, "a", "b"), 300)
        for name in "ab":
            assert [entry.updates for entry in states(cluster)[name].lineage.entries[-3:]] == [4, 4, 4]


@pytest.mark.release
@on_virtual_time
async def test_site_that_starts_another_study_misses_no_round(tmp_path):
    async with consortium(tmp_path, asking=NODES[:3]) as (cluster, _):
        await start(cluster, "node0", study("model", deadline_s=8.0, interval_s=20.0))
        for site in NODES[1:3]:
            await set_approval(cluster, site, "model", approves=True)
        await cluster.until(lambda: states(cluster)["model"].trained_rounds == 1, 60)
        cluster["node3"]._services.trainer.load_s = 12
        await start(cluster, "node3", study("unapproved", "network"))
        await cluster.until(lambda: states(cluster)["model"].trained_rounds == 2, 60)
        assert states(cluster)["model"].lineage.head.updates == 4


@pytest.mark.release
@on_virtual_time
async def test_study_begins_although_the_node_that_started_it_has_died(tmp_path):
    async with consortium(tmp_path, asking=NODES) as (cluster, _):
        await start(cluster, "node3", study("model", last=1))
        cluster.kill("node3")
        for site in NODES[:3]:
            await set_approval(cluster, site, "model", approves=True)
        await cluster.until(lambda: is_finished(cluster, "model"), 50)


@pytest.mark.release
@on_virtual_time
async def test_restored_node_follows_a_leader_that_joined_five_changes_after_its_backup(tmp_path):
    async with consortium(tmp_path, spare=3) as (cluster, anchors):
        backup = cluster.copy("node3")
        for new, old in ("node4", "node0"), ("node5", "node1"), ("node6", None):
            voters = sorted(cluster.up)
            anchors.join(new, anchors.export("node2"))
            cluster.start(new)
            await anchors.admit(new, voters[:3])
            await cluster.until(lambda new=new: new in cluster["node2"].members().voters)
            if old is not None:
                await remove_member(cluster, old, old)
                cluster.kill(old)
        while await cluster.wait_for_leader() != "node6":
            cluster[cluster.leader].resign()
            await cluster.run(7)

        await restore(cluster, "node3", backup)
        assert "member recover" not in str(cluster["node3"].status())
        await cluster.until(lambda: not is_restoring(cluster, "node3"), 30)
        assert cluster["node3"].status().leader == "node6"


@on_virtual_time
async def test_restored_node_advises_recovery_only_while_it_reaches_no_voter(tmp_path):
    def advises_recovery():
        return "member recover" in str(cluster["node0"].status())

    async with consortium(tmp_path, 3) as (cluster, _):
        backup = cluster.copy("node0")
        cluster.kill("node1")
        cluster.kill("node2")
        await restore(cluster, "node0", backup)
        await cluster.until(advises_recovery)

        cluster.start("node1")
        await cluster.until(lambda: not advises_recovery())
        assert is_restoring(cluster, "node0")
