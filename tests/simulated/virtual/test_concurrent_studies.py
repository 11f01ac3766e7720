"""Studies run side by side, unless sharing a site would change a result."""

import itertools

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.federation.rounds.site_jobs import STAY_TO_LOAD_RATIO
from appliance.protocol.messages import SitePrograms
from appliance.protocol.operator_requests import RollBack, SetStudyState
from appliance.protocol.settings import Data, Delivery, Privacy, TaskSettings, Training
from tests.simulated.virtual.analyses import add_tables, analysis
from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import set_approval, start, submit_request, toy_study
from tests.simulated.virtual.site_faults import hang_training, slow_down_training
from tests.simulated.virtual.studies_helpers import lineage, wait_until_finished
from tests.simulated.virtual.table_studies import is_finished

MOMENTUM = TaskSettings(name="toy:make_momentum", code=TOY.code)
TABULAR = TaskSettings(name="toy:make_tabular", code=TOY.code)
FAULTY = replace(TOY, options={"odd": "raises", "at": [1, 2, 3, 4]})


def summed(name, last, task=TOY, *, sites=None, **rounds):
    study = toy_study(name, last, task=task, exchange="sum")
    privacy = Privacy("sum", trusted_sites=True, sites=sites) if sites else study.privacy
    return replace(study, rounds=replace(study.rounds, **rounds), privacy=privacy)


async def without_first_study(cluster):
    await cluster.wait_for_round(0)
    await submit_request(cluster, "node0", SetStudyState("toy", "delete"))


async def begin(cluster, study, rounds=2, site="node0"):
    await start(cluster, site, study)
    await cluster.until(lambda: len(lineage(cluster, study.name)) > rounds, 600)


def view(cluster, node, study):
    return next(details.view for details in cluster[node].studies() if details.view.name == study)


def commit_order(cluster, since=0):
    return [name for name, _ in itertools.groupby(model.study for model in cluster.lineage[since:])]


def digests(cluster, study):
    return [model.digest for model in lineage(cluster, study)]


@on_virtual_time
async def test_count_and_other_sites_do_not_wait_for_an_epoch(tmp_path):
    async with running(tmp_path, nodes=4, start=False) as cluster:
        add_tables(cluster)
        cluster.start()
        await without_first_study(cluster)
        await begin(cluster, summed("long", 2, sites=("node0", "node1"), max_training_s=1e4), rounds=0)
        slow_down_training(cluster, "node1", 1000)
        await cluster.run(3)
        job = cluster["node1"]._core.scheduler.training
        trained = len(lineage(cluster, "long"))

        await start(cluster, "node1", analysis(trusted_sites=True, sites=("node1", "node2")))
        await start(cluster, "node1", summed("short", 2, sites=("node0", "node2", "node3")))
        await cluster.until(lambda: is_finished(cluster, "stats", "short"), within_s=20)
        assert job is not None
        assert cluster["node1"]._core.scheduler.training is job
        assert len(lineage(cluster, "long")) == trained
        assert cluster["node1"]._services.trainer.loads.count("long") == 1


@on_virtual_time
async def test_round_waits_for_a_site_that_trains_another_study_first(tmp_path):
    async with running(tmp_path, nodes=4) as cluster:
        await without_first_study(cluster)
        slow_down_training(cluster, "node3", 25)
        await begin(cluster, summed("slow", 1), rounds=0)
        await begin(cluster, summed("quick", 1, deadline_s=5.0), rounds=1)
        assert lineage(cluster, "quick")[1].updates == 4
        assert len(cluster.invariants.leaders) == 1


@pytest.mark.release
@on_virtual_time
async def test_hung_training_gives_way_to_another_study(tmp_path):
    async with running(tmp_path, nodes=3) as cluster:
        await without_first_study(cluster)
        hang_training(cluster, "node2", after_s=2)
        await begin(cluster, summed("hung", 1, deadline_s=10.0, quorum=3), rounds=0)
        await start(cluster, "node0", summed("healthy", 2, quorum=3))
        await cluster.until(lambda: is_finished(cluster, "healthy"), within_s=40)
        await cluster.until(lambda: is_finished(cluster, "hung"))


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
def test_studies_give_the_same_models_together_as_alone(tmp_path, exchange):
    studies = [
        replace(toy_study(name, 6, task=task, exchange=exchange), training=Training(seed=seed))
        for seed, (name, task) in enumerate((("a", TOY), ("b", TABULAR), ("c", MOMENTUM)))
    ]

    @on_virtual_time
    async def run(*, folder, together):
        async with running(folder, nodes=3, training_s=lambda *_: 0.5) as cluster:
            await without_first_study(cluster)
            for study in studies:
                await start(cluster, "node0", study)
                if not together:
                    await wait_until_finished(cluster, study.name)
            await wait_until_finished(cluster, "a", "b", "c")
            results[together] = {study.name: digests(cluster, study.name) for study in studies}
            assert not together or len(commit_order(cluster)) > 4

    results = {}
    run(folder=tmp_path / "alone", together=False)
    run(folder=tmp_path / "together", together=True)
    assert results[True] == results[False]


@pytest.mark.release
@pytest.mark.parametrize("interval_s", [0.0, 3.0])
@on_virtual_time
async def test_switching_takes_a_small_part_of_the_time_and_discards_no_work(tmp_path, interval_s):
    async with running(tmp_path, nodes=3, training_s=lambda *_: 2.0) as cluster:
        await without_first_study(cluster)
        trainer = cluster["node1"]._services.trainer
        for name in ("a", "b"):
            await start(cluster, "node0", summed(name, None, interval_s=interval_s))

        trainer.load_s = 1.0
        trainer.loads.clear()
        work = []
        trainer.change_result = lambda order, result: work.append((order.study.name, order.base)) or result
        await cluster.run(100)

        assert 4 <= len(trainer.loads) <= 100 / STAY_TO_LOAD_RATIO
        committed = {(model.study, model.base) for model in cluster.lineage}
        assert set(work[:-2]) <= committed
        assert len(set(work)) == len(work)


@pytest.mark.release
@on_virtual_time
async def test_study_uses_the_interval_of_another_which_keeps_its_pace(tmp_path):
    async with running(tmp_path, nodes=3) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("paced", None, interval_s=40.0))
        term = cluster["node0"].status().term

        await start(cluster, "node1", summed("quick", 5, deadline_s=5.0))
        await wait_until_finished(cluster, "quick")
        assert len(lineage(cluster, "paced")) == 3

        await cluster.until(lambda: len(lineage(cluster, "paced")) == 4)
        before, after = lineage(cluster, "paced")[-2:]
        assert after.committed_at - before.committed_at == pytest.approx(40, abs=2)
        assert cluster["node0"].status().term == term
        assert not cluster["node0"].status().problems


@pytest.mark.release
@on_virtual_time
async def test_waiting_for_a_site_that_loads_another_study_is_no_stall(tmp_path):
    async with running(tmp_path, nodes=3, training_s=lambda *_: 0.5) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("paced", None, interval_s=5.0, deadline_s=3.0))
        cluster["node1"]._services.trainer.load_s = 35.0
        await start(cluster, "node0", summed("slow", None, deadline_s=200.0))

        await cluster.run(33)
        assert view(cluster, "node2", "paced").stall is None
        assert len(cluster.invariants.leaders) == 1


@pytest.mark.release
@on_virtual_time
async def test_own_loop_keeps_its_state_and_delays_only_the_training_at_its_sites(tmp_path):
    async with running(tmp_path, nodes=4, start=False) as cluster:
        add_tables(cluster)
        cluster.start()
        await without_first_study(cluster)
        await start(cluster, "node1", analysis(trusted_sites=True, sites=("node1", "node2")))
        await wait_until_finished(cluster, "stats")

        await begin(cluster, summed("loop", 40, MOMENTUM, sites=("node0", "node1")))
        interrupted = []
        trainer = cluster["node1"]._services.trainer
        after_batch = trainer.after_batch

        def record_interruption(assignment):
            after_batch(assignment)
            if assignment.ending:
                interrupted.append(assignment.order.study.name)

        trainer.after_batch = record_interruption
        await cluster.until(lambda: cluster["node1"]._core.scheduler.training)
        await start(cluster, "node1", summed("shared", 1, sites=("node1", "node2")))
        await start(cluster, "node2", replace(analysis(trusted_sites=True, sites=("node1", "node2")), name="count"))
        await start(cluster, "node2", summed("apart", 1, sites=("node2", "node3")))
        await wait_until_finished(cluster, "apart", "count")

        assert not lineage(cluster, "shared")
        for site in ("node1", "node2"):
            assert view(cluster, site, "shared").behind == ["loop"]

        await wait_until_finished(cluster, "loop", "shared", "count")
        assert cluster["node1"]._services.trainer.loads.count("loop") == 1
        assert interrupted == []


@pytest.mark.release
@on_virtual_time
async def test_program_that_names_no_study_gets_one_study_after_the_other(tmp_path):
    async with running(tmp_path, nodes=3) as cluster:
        await without_first_study(cluster)
        follower = next(name for name in cluster.up if name != cluster.leader)
        cluster[follower]._services.trainer.programs = SitePrograms(general="program")
        await cluster.run(2)
        since = len(cluster.lineage)

        await begin(cluster, summed("a", 20))
        await start(cluster, "node0", summed("b", 3))
        await cluster.stop(cluster.leader)
        cluster.start(*(cluster.configs.keys() - cluster.up.keys()))
        await wait_until_finished(cluster, "a", "b")
        assert [name for name in commit_order(cluster, since) if name != "toy"] == ["a", "b"]


@pytest.mark.release
@on_virtual_time
async def test_sealed_studies_with_compression_keep_their_own_residuals(tmp_path):
    async with running(tmp_path, nodes=3) as cluster:
        await without_first_study(cluster)
        delivery = Delivery(window_s=0.1, compression="int8")
        await begin(cluster, replace(toy_study("a", 10), delivery=delivery))
        await start(cluster, "node0", replace(toy_study("b", 4), delivery=delivery))
        await wait_until_finished(cluster, "a", "b")
        assert commit_order(cluster).count("a") > 2
        cluster.observer.check_residuals(cluster.lineage, cluster.up)


@pytest.mark.release
@on_virtual_time
async def test_failing_study_takes_little_time_from_a_healthy_one(tmp_path):
    async with running(tmp_path, nodes=3, training_s=lambda *_: 4.0) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("healthy", None))
        await start(cluster, "node0", summed("failing", 3, FAULTY))
        trained = len(lineage(cluster, "healthy"))
        await cluster.run(300)
        assert len(lineage(cluster, "healthy")) - trained > 0.7 * 300 / 5  # a round takes less than 5 s


@on_virtual_time
async def test_rollback_names_its_study_and_interrupts_no_other(tmp_path):
    async with running(tmp_path, nodes=3, training_s=lambda *_: 0.5) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("a", None, interval_s=1000.0), rounds=1)
        await begin(cluster, summed("b", None, deadline_s=200.0))
        with pytest.raises(OperatorError, match="a and b"):
            await submit_request(cluster, "node1", RollBack(0))

        trainer = cluster["node1"]._services.trainer
        trainer.restart()
        trainer.load_s = 10.0
        await cluster.run(3)
        await submit_request(cluster, "node1", RollBack(0, study="a"))
        trained = len(lineage(cluster, "b"))
        await cluster.until(lambda: len(lineage(cluster, "b")) > trained)

        [rollback] = [model for model in cluster.lineage if model.rolled_back_to is not None]
        assert (rollback.study, rollback.rolled_back_to) == ("a", 0)
        assert all(model.updates == 3 for model in lineage(cluster, "b")[1:])


@pytest.mark.release
@on_virtual_time
async def test_rollback_does_not_wait_for_a_round_that_lacks_its_sites(tmp_path):
    async with running(tmp_path, nodes=4) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("a", None, interval_s=1000.0), rounds=1)
        await begin(cluster, summed("b", None, quorum=4, grace_s=2.0))
        cluster.kill(next(name for name in cluster.up if name != cluster.leader))
        await cluster.run(10)

        await submit_request(cluster, cluster.leader, RollBack(0, study="a"))
        assert lineage(cluster, "a")[-1].rolled_back_to == 0


@pytest.mark.release
@on_virtual_time
async def test_private_studies_do_not_compete_for_the_budget_of_a_dataset(tmp_path):
    async with running(tmp_path, nodes=3, start=False) as cluster:
        other = {"other": Data("digits", epsilon=10.0)}
        cluster.configure(["node1"], data={**cluster.configs["node1"].data, **other})
        cluster.start()
        await without_first_study(cluster)
        privacy = Privacy("sum", trusted_sites=True, epsilon=3.0)
        task = replace(TOY, options={"more": 200})

        await begin(cluster, replace(summed("a", 8, task), privacy=privacy))
        await start(cluster, "node0", replace(summed("b", 2, task), privacy=privacy))
        await cluster.until(lambda: not view(cluster, "node2", "b").lacks)
        assert view(cluster, "node2", "b").behind == ["a"]
        await wait_until_finished(cluster, "a", "b")
        assert commit_order(cluster).count("a") == 1


@pytest.mark.release
@on_virtual_time
async def test_study_returns_soon_after_a_long_outage_of_its_trainer(tmp_path):
    async with running(tmp_path, nodes=4) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("a", None, sites=("node0", "node1"), grace_s=5.0))
        trainer = cluster["node1"]._services.trainer
        trainer.gone = True
        await cluster.run(100)
        await start(cluster, "node2", summed("b", None, sites=("node2", "node3"), interval_s=100.0))
        await cluster.until(lambda: len(lineage(cluster, "b")) > 1)

        trainer.gone = False
        trained = len(lineage(cluster, "a"))
        await cluster.until(lambda: len(lineage(cluster, "a")) > trained, within_s=80)


@pytest.mark.release
@on_virtual_time
async def test_round_after_the_interval_of_another_study_is_not_overdue(tmp_path):
    async with running(tmp_path, nodes=3, training_s=lambda *_: 8.0) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("busy", None, deadline_s=20.0), rounds=1)
        await submit_request(cluster, "node0", SetStudyState("busy", "pause"))
        await begin(cluster, summed("paced", None, interval_s=1000.0), rounds=1)
        term = cluster["node0"].status().term

        await cluster.run(70)
        await submit_request(cluster, "node0", SetStudyState("busy", "resume"))
        await cluster.run(6)
        assert [node.status().overdue_s for node in cluster.up.values()] == [0, 0, 0]
        await cluster.run(10)
        assert cluster["node0"].status().term == term


@on_virtual_time
async def test_own_loop_keeps_its_sites_while_it_lacks_an_approval(tmp_path):
    async with running(tmp_path, nodes=3) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("loop", 3, MOMENTUM, quorum=3, interval_s=3.0), rounds=1)
        await start(cluster, "node0", summed("other", 1))
        await set_approval(cluster, "node2", "loop", approves=False)
        await cluster.run(5)
        assert view(cluster, "node0", "other").behind == ["loop"]

        await set_approval(cluster, "node2", "loop", approves=True)
        await wait_until_finished(cluster, "loop", "other")
        assert cluster["node1"]._services.trainer.loads.count("loop") == 1


@on_virtual_time
async def test_own_loop_keeps_its_sites_through_an_outage_in_its_first_round(tmp_path):
    async with running(tmp_path, nodes=4) as cluster:
        await without_first_study(cluster)
        down, site, _ = sorted(cluster.up.keys() - {cluster.leader})
        for name in cluster.up:
            slow_down_training(cluster, name, 10, study="loop")
        await begin(cluster, summed("loop", 2, MOMENTUM, quorum=4, grace_s=0.0), rounds=0)
        await cluster.run(2)
        await start(cluster, site, summed("other", 1))

        cluster.kill(down)
        await cluster.run(15)
        assert cluster[site]._services.trainer.loads[-1] == "loop"


@on_virtual_time
async def test_private_study_keeps_its_budget_through_an_outage(tmp_path):
    async with running(tmp_path, nodes=4, start=False) as cluster:
        for name, config in cluster.configs.items():
            cluster.configure([name], data={**config.data, "other": Data("digits", epsilon=10.0)})
        cluster.start()
        await without_first_study(cluster)
        privacy = Privacy("sum", trusted_sites=True, epsilon=3.0)
        task = replace(TOY, options={"more": 200})
        await begin(cluster, replace(summed("a", 8, task, quorum=4, grace_s=0.0), privacy=privacy))
        await start(cluster, "node0", replace(summed("b", 1, task), privacy=privacy))

        cluster.kill(min(cluster.up.keys() - {cluster.leader}))
        await cluster.run(10)
        assert not lineage(cluster, "b")


@on_virtual_time
async def test_rounds_do_not_wait_for_a_site_that_keeps_failing_behind_another_study(tmp_path):
    async with running(tmp_path, nodes=4) as cluster:
        await without_first_study(cluster)
        slow_down_training(cluster, "node3", 1000, study="slow")
        failing = replace(TOY, options={"odd": "raises", "at": [3]})
        await begin(cluster, summed("a", None, failing, interval_s=6.0), rounds=1)
        await cluster.until(lambda: cluster["node3"]._core.scheduler.histories["a"].retry.attempts == 3)
        await start(cluster, "node2", summed("slow", 1, sites=("node2", "node3"), max_training_s=1e4))

        trained = len(lineage(cluster, "a"))
        await cluster.until(lambda: len(lineage(cluster, "a")) >= trained + 4, within_s=30)
        assert cluster["node3"]._core.scheduler.training.study == "slow"


@on_virtual_time
async def test_site_that_has_failed_once_returns_although_it_trains_another_study(tmp_path):
    async with running(tmp_path, nodes=4) as cluster:
        await without_first_study(cluster)
        slow_down_training(cluster, "node3", 8, study="slow")
        await begin(cluster, summed("a", None, interval_s=20.0), rounds=1)
        trainer = cluster["node3"]._services.trainer

        def fail_once(*_):
            trainer.change_result = lambda _, result: result
            raise OperatorError("out of memory")

        trainer.change_result = fail_once
        await cluster.until(lambda: lineage(cluster, "a")[-1].absent)
        await start(cluster, "node2", summed("slow", None, sites=("node2", "node3")))
        await cluster.until(lambda: lineage(cluster, "a")[-1].updates == 4, within_s=35)


@on_virtual_time
async def test_new_leader_does_not_wait_for_the_interval(tmp_path):
    async with running(tmp_path, nodes=4) as cluster:
        await without_first_study(cluster)
        await begin(cluster, summed("paced", None, interval_s=1000.0, grace_s=0.0))
        trained = len(lineage(cluster, "paced"))
        cluster.kill(cluster.leader)
        await cluster.until(lambda: len(lineage(cluster, "paced")) > trained, within_s=10)
