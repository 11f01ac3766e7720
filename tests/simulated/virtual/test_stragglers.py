"""Slow, lagging and part-time nodes: rounds continue, and no training work is lost."""

from pathlib import Path
from random import Random

import pytest

from appliance.common.ids import NodeName
from appliance.federation.studies.retained_models import retained_models
from appliance.protocol.settings import Delivery, Rounds
from tests.simulated.virtual.cluster import EVERY_OTHER_MINUTE, Cluster, running
from tests.simulated.virtual.loop import on_virtual_time

SLOW = "node2"
SHORT_WINDOW = Delivery(window_s=0.05)


def short_training_s(random: Random, _: NodeName) -> float:
    """Draw a short training time."""
    return random.uniform(0.05, 0.1)


def authors(cluster: Cluster, since: int = 1) -> list[set[NodeName]]:
    """Return the contributing sites of each aggregated model, from round ``since`` on."""
    observer = cluster.observer
    inputs = [
        observer.aggregated[model.round, model.digest]
        for model in cluster.lineage[since:]
        if model.rolled_back_to is None
    ]
    return [{observer.authors[update] for update in each.updates} for each in inputs]


@pytest.mark.release
@on_virtual_time
async def test_lagging_node_fetches_no_model_that_it_would_not_retain(tmp_path: Path) -> None:
    async with running(
        tmp_path, nodes=3, training_s=short_training_s, delivery=SHORT_WINDOW, compact_after=6
    ) as cluster:
        await cluster.wait_for_round(2)
        cluster.kill(SLOW)
        missed_from = len(cluster.lineage)
        await cluster.run_rounds(30, within_s=300)
        cluster.start(SLOW)
        back_at, came_back_at = len(cluster.lineage), cluster.loop.time()
        runs_before = len(cluster.observer.trained)
        await cluster.until(lambda: SLOW in {name for name, _, _ in cluster.observer.trained[runs_before:]}, within_s=5)
        restores = [line for line in cluster.find_logs("restored a snapshot", SLOW) if line.at > came_back_at]
        assert len(restores) <= 2, "expected at most its own snapshot and the leader's"
        requests = [line for line in cluster.find_logs("downloading model", SLOW) if line.at > came_back_at]
        retained = retained_models(cluster[SLOW]._core.studies, cluster.configs[SLOW].models)
        missed = [model for model in cluster.lineage[missed_from + 1 : back_at - 1] if model.digest not in retained]
        assert len(requests) <= len(retained) < len(missed)
        assert not any(cluster.has_model(SLOW, model) for model in missed)
        rejoined_at = len(cluster.lineage)
        await cluster.run_rounds(4)
        assert all(SLOW in names for names in authors(cluster, rejoined_at + 1))


@pytest.mark.release
@on_virtual_time
async def test_update_that_is_finished_during_the_exchange_is_not_sent_and_node_continues(tmp_path: Path) -> None:
    """It would travel alone, and so reveal its sender."""

    def training_s(random: Random, name: NodeName) -> float:
        return random.uniform(4.2, 4.4) if name == SLOW else short_training_s(random, name)

    rounds, delivery = Rounds(deadline_s=8.0, interval_s=0), Delivery(window_s=0.3)
    async with running(tmp_path, nodes=3, training_s=training_s, rounds=rounds, delivery=delivery) as cluster:
        cluster.network.delay_s = 0.02, 0.03  # so that the exchange is still open when the training ends
        await cluster.until(lambda: cluster[SLOW]._core.participant.updates.by_study if SLOW in cluster.up else None)
        runs_before = len(cluster.observer.trained)
        await cluster.run(40)
        trained = {round_ for name, round_, _ in cluster.observer.trained[runs_before:] if name == SLOW}
        assert len(trained) >= 4, "it did not train in the following rounds"
        assert not cluster.find_logs("rejected our update")


@pytest.mark.release
@on_virtual_time
async def test_training_completes_across_repeated_crashes_with_checkpoints(tmp_path: Path) -> None:
    """Training takes 12 s, the node crashes every 4 s, and each round needs all sites."""

    def training_s(random: Random, name: NodeName) -> float:
        return 12.0 if name == SLOW else short_training_s(random, name)

    rounds = Rounds(quorum=3, interval_s=0)
    async with running(tmp_path, nodes=3, training_s=training_s, rounds=rounds, start=False) as cluster:
        cluster.configure_trainer(SLOW, checkpoint_s=0.1)
        cluster.batches[SLOW] = 16
        cluster.start()
        while len(cluster.lineage) < 4:
            await cluster.run(4)
            cluster.kill(SLOW)
            cluster.start(SLOW)
            assert cluster.loop.time() < 1300
        assert all(SLOW in names for names in authors(cluster))
        assert len(cluster.find_logs("from its checkpoint", SLOW)) >= 6


@pytest.mark.release
@on_virtual_time
async def test_training_resumes_in_next_window_of_training_hours(tmp_path: Path) -> None:
    """Training takes 100 s, each window lasts a minute, and each round needs all sites."""

    def training_s(random: Random, name: NodeName) -> float:
        return 100.0 if name == SLOW else short_training_s(random, name)

    rounds = Rounds(quorum=3, interval_s=0, deadline_s=600)
    async with running(tmp_path, nodes=3, training_s=training_s, rounds=rounds, start=False) as cluster:
        cluster.configure_trainer(SLOW, hours=EVERY_OTHER_MINUTE)
        cluster.batches[SLOW] = 32
        cluster.start()
        await cluster.wait_for_round(1, within_s=600)
        assert all(SLOW in names for names in authors(cluster))
        assert cluster.find_logs("from its checkpoint", SLOW)


@pytest.mark.release
@on_virtual_time
async def test_rounds_do_not_wait_for_node_outside_training_hours(tmp_path: Path) -> None:
    """The deadline is ten minutes away, and trainings take seconds."""
    rounds = Rounds(interval_s=0, deadline_s=600)
    training_s = lambda random, _: random.uniform(3, 4)  # noqa: E731
    async with running(tmp_path, nodes=3, training_s=training_s, rounds=rounds, start=False) as cluster:
        cluster.configure_trainer(SLOW, hours=EVERY_OTHER_MINUTE)
        cluster.start()
        await cluster.run(55)
        open_ = len(cluster.lineage)
        await cluster.run(60)
        closed = len(cluster.lineage)
        await cluster.run(60)
        assert closed - open_ > 0.8 * open_
        assert all(SLOW in names for names in authors(cluster)[: open_ - 1])
        assert sum(SLOW in names for names in authors(cluster, open_ + 2)[: closed - open_ - 3]) == 0
        assert SLOW in authors(cluster)[-2], "it did not rejoin in its next window"
