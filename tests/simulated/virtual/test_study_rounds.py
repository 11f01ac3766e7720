"""A study's rounds count from 1, whatever the cluster did before, and its models keep the initial model's metadata."""

import pytest
from msgspec.structs import replace

from appliance.aggregation.serialization import read_metadata, with_metadata
from appliance.protocol.operator_requests import RollBack, SetStudyState
from appliance.protocol.settings import Aggregation
from tests.simulated.virtual import site_faults
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start, submit_request, toy_study
from tests.simulated.virtual.studies_helpers import lineage, wait_until_finished
from tests.simulated.virtual.study_rounds_helpers import ONE_ROUND, TABULAR_TOY

both_exchanges = pytest.mark.parametrize("exchange", ["sealed", "sum"])


def record_orders(cluster, name):
    """Return a list that collects the work orders that a site's trainer completes."""
    orders, trainer = [], cluster[name]._services.trainer
    trainer.change_result = lambda order, result: orders.append(order) or result
    return orders


def study_rounds(cluster, study):
    return [entry.study_round for entry in cluster["node0"].lineage(0, study)]


@pytest.mark.release
@both_exchanges
@on_virtual_time
async def test_study_gives_same_models_after_other_studies_and_a_pause(tmp_path, exchange):
    study = toy_study("early", exchange=exchange)
    study = replace(study, training=replace(study.training, learning_rate=0.05))
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node0", study)
        await wait_until_finished(cluster, "early")
        orders = record_orders(cluster, "node1")
        await start(cluster, "node2", replace(study, name="late"))
        await cluster.until(lambda: cluster["node0"].status().study_round == 2)
        status = cluster["node0"].status()
        assert all("round 2" in text.lower() for text in (status.summary, status.underway, status.studies[-1].text))
        assert status.round > 5
        await submit_request(cluster, "node0", SetStudyState("late", "pause"))
        await start(cluster, "node0", toy_study("between", 1))
        await wait_until_finished(cluster, "between")
        await cluster.stop(leader := await cluster.wait_for_leader())
        await cluster.wait_for_leader()
        cluster.start(leader)
        await cluster.run(5)
        await submit_request(cluster, "node0", SetStudyState("late", "resume"))
        await wait_until_finished(cluster, "late")

        early, late = ([model.digest for model in lineage(cluster, name)] for name in ("early", "late"))
        assert early == late
        assert len(set(late)) == len(late) - 1, "only the final evaluation repeats a model"
        assert study_rounds(cluster, "late") == [None] * (1 + (exchange == "sum")) + [1, 2, 3]
        first = next(order for order in orders if order.kind == "train")
        assert (first.study_round, first.schedule_round) == (1, 1)
        assert cluster["node0"].status().study_round is None


@pytest.mark.release
@on_virtual_time
async def test_rollback_and_invalid_sum_use_up_no_round_number(tmp_path):
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        orders = record_orders(cluster, "node0")
        study = toy_study("s", 4, exchange="sum")
        await start(cluster, "node0", replace(study, aggregation=Aggregation(most_drop=1.0)))
        await cluster.until(lambda: len(lineage(cluster, "s")) == 3)
        site_faults.mask_garbage(cluster, "node1")
        await cluster.until(lambda: len(lineage(cluster, "s")) == 4)
        site_faults.repair(cluster, "node1")
        await cluster.until(lambda: len(lineage(cluster, "s")) == 5)
        await submit_request(cluster, "node0", RollBack(0))
        await wait_until_finished(cluster, "s")

        assert [model.rolled_back_to for model in lineage(cluster, "s")][3:6] == [2, None, 0]
        assert study_rounds(cluster, "s") == [None, None, 1, None, 2, None, None, 3, 4]
        assert [entry.study_round for entry in cluster["node0"].lineage(3, "s")] == [None, 3, 4]
        produced = {model.round for model in lineage(cluster, "s") if model.updates}
        trained = [order for order in orders if order.kind == "train" and order.round in produced]
        assert [(order.study_round, order.schedule_round) for order in trained] == [(n, n) for n in (1, 2, 3, 4)]


@both_exchanges
@on_virtual_time
async def test_study_with_too_few_rows_ends_and_says_so(tmp_path, exchange):
    """The statistics round has no result either, so its model has the weights of the initial one."""
    task = replace(TABULAR_TOY, options={"validation": 2})
    async with running(tmp_path, nodes=2, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node0", toy_study("few", 1, task=task, exchange=exchange))
        await wait_until_finished(cluster, "few")
        assert study_rounds(cluster, "few") == [None, None, 1]
        evaluated, few = cluster["node0"].status().studies
        assert "too few validation rows" in few.text
        assert "too few" not in evaluated.text


@pytest.mark.ci_cases("sealed-mean")
@pytest.mark.parametrize(
    ("exchange", "strategy"),
    [("sealed", "mean"), ("sealed", "fedadam"), ("sum", "mean"), ("sum", "fedadam")],
)
@on_virtual_time
async def test_models_inherit_metadata(tmp_path, exchange, strategy):
    def add_metadata(order, result):
        if order.kind != "first":
            return result
        return replace(result, weights=b"".join(with_metadata(result.weights, {"note": 60_000 * "x"})))

    study = replace(toy_study("s", 2, task=TABULAR_TOY, exchange=exchange), aggregation=Aggregation(strategy))
    async with running(tmp_path, nodes=2, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        cluster["node0"]._services.trainer.change_result = add_metadata
        await start(cluster, "node0", study)
        await wait_until_finished(cluster, "s")
        models = [cluster["node0"]._services.models.require(each.digest, "") for each in lineage(cluster, "s")]
        assert {len(read_metadata(model).get("note", "")) for model in models[1:]} == {60_000}
