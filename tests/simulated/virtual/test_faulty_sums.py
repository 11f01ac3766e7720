"""Secure aggregation with faulty or unusual sites, and a Byzantine leader."""

import math

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import parse_model, read_network_layout
from appliance.federation.studies.state import PAUSED_AFTER_FAILURES
from appliance.protocol.model_metadata import Norms
from appliance.protocol.operator_requests import RollBack, SetStudyState
from appliance.protocol.secagg_messages import MaskedRanges, Ranges, SharesMissing, SharesStored
from appliance.protocol.settings import Aggregation, Privacy, Training
from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.earlier_release import running_earlier
from tests.simulated.virtual.faulty_sums_helpers import all_up, change_messages, rounds, wait_for_end
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import remove_member, set_approval, submit_request
from tests.simulated.virtual.site_faults import claim_metrics, claim_rows, mask_garbage, scale_updates

SUM = Privacy("sum")
SHARED = Privacy("sum", site_metrics="shared")
WITH_AND_WITHOUT_SITE_METRICS = pytest.mark.parametrize("privacy", [SUM, SHARED], ids=["hidden", "shared"])


def study(cluster):
    return cluster[cluster.leader]._core.studies.by_name["toy"]


async def follower_after_round(cluster, round_):
    await cluster.wait_for_round(round_)
    return min(cluster.configs.keys() - {await cluster.wait_for_leader()})


def trained(cluster):
    """Return the models of the training rounds: all with updates but the statistics round and the final evaluation."""
    return [model for model in cluster.lineage if model.updates and not model.is_tally][1:]


@pytest.mark.release
@on_virtual_time
async def test_invalid_sums_pause_study_which_trains_all_its_rounds_once_site_is_removed(tmp_path):
    """Only in a study that began before protocol 3 does a removal release a site from the same-cohort rule."""
    async with running_earlier(tmp_path, 2, nodes=4, privacy=SUM, rounds=rounds(3)) as (cluster, release):
        await cluster.wait_for_round(1)
        await release.upgrade(cluster)
        faulty = await follower_after_round(cluster, 2)
        mask_garbage(cluster, faulty)
        await cluster.until(lambda: study(cluster).state != "open")
        assert (study(cluster).state, study(cluster).state_reason) == ("paused", PAUSED_AFTER_FAILURES)
        assert len(trained(cluster)) == 1
        await remove_member(cluster, faulty)
        cluster.kill(faulty)
        await submit_request(cluster, await cluster.wait_for_leader(), SetStudyState("toy", "resume"))
        await wait_for_end(cluster)
        assert [model.updates for model in trained(cluster)] == [4, 3, 3]


@on_virtual_time
async def test_invalid_statistics_rounds_pause_study_that_has_no_rounds_left(tmp_path):
    """With a privacy budget, discarded rounds count towards ``rounds.last``."""
    async with running(tmp_path, nodes=3, privacy=Privacy("sum", epsilon=8.0), rounds=rounds(1)) as cluster:
        await all_up(cluster)
        mask_garbage(cluster, "node0")
        await cluster.wait_for_round(3)
        assert (study(cluster).state, study(cluster).state_reason) == ("paused", PAUSED_AFTER_FAILURES)


@on_virtual_time
async def test_rollback_stands_and_waits_until_site_of_first_cohort_is_released(tmp_path):
    async with running(tmp_path, nodes=4, privacy=SUM, rounds=rounds()) as cluster:
        site = await follower_after_round(cluster, 3)
        cluster[site]._services.trainer.gone = True
        await cluster.until(lambda: cluster.lineage[-1].updates == 3)
        await submit_request(cluster, cluster.leader, RollBack(2))
        rollback = cluster.lineage[-1]
        await cluster.run(10)
        assert cluster.lineage[-1] == rollback, "a site's silence must not release it"
        await set_approval(cluster, site, "toy", approves=False, allows_repeat=True)
        await cluster.until(lambda: cluster.lineage[-1] != rollback, within_s=30)
        model = cluster.lineage[rollback.round + 1]
        assert (model.base, model.updates, model.judged) == (cluster.lineage[2].digest, 3, None)


@on_virtual_time
async def test_study_ends_without_metrics_after_two_rollbacks_without_site(tmp_path):
    """The first rollback discards the metrics of all other models, and only the first cohort may evaluate them."""
    async with running(tmp_path, nodes=4, privacy=SUM, rounds=rounds(4, quorum=4)) as cluster:
        site = await follower_after_round(cluster, 4)
        await submit_request(cluster, cluster.leader, RollBack(3))
        change_messages(cluster, site, lambda _, message: None if study(cluster).stop_reason else message)
        await cluster.until(lambda: study(cluster).stop_reason)
        cluster.kill(site)
        await submit_request(cluster, cluster.leader, RollBack(2))
        await wait_for_end(cluster)
        assert (cluster.lineage[-1].digest, cluster.lineage[-1].judged) == (cluster.lineage[2].digest, None)


@on_virtual_time
async def test_contradictory_counts_are_reported_on_every_node(tmp_path):
    async with running(tmp_path, nodes=4, privacy=SUM, rounds=rounds()) as cluster:
        jobs = cluster[await follower_after_round(cluster, 2)]._services.secagg_jobs
        vector = jobs.input_vector

        def more_correct_than_rows(*job):
            words = vector(*job)
            words.header[-2] = 60_000  # the low word of ``Counts.right``
            return words

        vars(jobs)["input_vector"] = more_correct_than_rows
        await cluster.run_rounds(2)
        assert (cluster.lineage[-1].updates, cluster.lineage[-1].judged) == (4, None)
        assert all("fault-metrics" in {each.kind for each in node.status().problems} for node in cluster.up.values())


@pytest.mark.release
@WITH_AND_WITHOUT_SITE_METRICS
@on_virtual_time
async def test_study_ends_although_training_repeats_its_model(tmp_path, privacy):
    async with running(tmp_path, nodes=3, privacy=privacy, rounds=rounds(4)) as cluster:
        await all_up(cluster)
        for name in cluster.configs:
            scale_updates(cluster, name, 0.0)
        await wait_for_end(cluster)
        assert len(trained(cluster)) == 4
        assert len({model.digest for model in trained(cluster)}) == 1


@WITH_AND_WITHOUT_SITE_METRICS
@on_virtual_time
async def test_small_site_takes_part_beside_large_ones(tmp_path, privacy):
    async with running(tmp_path, nodes=3, privacy=privacy, rounds=rounds(2)) as cluster:
        await all_up(cluster)
        for name, rows in zip(cluster.configs, (140_000, 5000, 120), strict=True):
            claim_rows(cluster, name, rows)
        await wait_for_end(cluster)
        assert [model.updates for model in trained(cluster)] == [3, 3]
        assert (trained(cluster)[0].samples == 145_120) == privacy.shares_site_metrics


@on_virtual_time
async def test_single_node_with_8_rows_ends_after_one_round(tmp_path):
    """Too few rows for column statistics: the statistics round reproduces the initial model."""
    task = replace(TOY, name="toy:make_tabular")
    async with running(tmp_path, nodes=1, task=task, rounds=rounds(1)) as cluster:
        await wait_for_end(cluster)
        assert [model.samples for model in trained(cluster)] == [8]
        assert cluster.lineage[1].digest == cluster.lineage[0].digest


@on_virtual_time
async def test_false_metrics_of_one_site_do_not_choose_best_model(tmp_path):
    """The site praises the first trained model on a million rows, and finds all others useless."""
    settings = {"privacy": SHARED, "rounds": rounds(4), "training": Training(learning_rate=0.05)}
    async with running(tmp_path, nodes=4, **settings) as cluster:
        await all_up(cluster)
        good, bad = Counts.of(10**6, 10**6, 0.0), Counts.of(10**6, 0, 50.0)
        claim_metrics(cluster, "node3", lambda order: good if order.round == 3 else bad)
        await wait_for_end(cluster)
        assert cluster.lineage[3].judged.accuracy > 0.99, "the pooled metrics of version 2 are the false ones"
        assert study(cluster).lineage.best[0].version > 2
        assert all(model.rolled_back_to is None for model in cluster.lineage)


@on_virtual_time
async def test_update_times_100_is_limited_if_the_study_asks_for_it(tmp_path):
    limit = Aggregation(norm_limit=True)
    async with running(tmp_path, nodes=4, privacy=SHARED, aggregation=limit, rounds=rounds(1)) as cluster:
        await all_up(cluster)
        scale_updates(cluster, "node2", 100.0)
        await wait_for_end(cluster)
        [model], models = trained(cluster), cluster[cluster.leader]._services.models
        contents = [models.require(digest, "") for digest in (model.base, model.digest)]
        base, result = (parse_model(content, read_network_layout(content)) for content in contents)
        change = math.sqrt(sum(np.square(result[name] - base[name]).sum() for name in base))
        *_, honest, faulty = sorted(each.norms.parameters for each in study(cluster).progress.sites.reports[1].values())
        assert 0 < change <= 2 * honest < faulty / 10


@on_virtual_time
async def test_leader_that_alters_report_of_site_commits_no_sum_with_it(tmp_path):
    async with running(tmp_path, nodes=4, privacy=SHARED, rounds=rounds(quorum=4)) as cluster:
        victim = await follower_after_round(cluster, 2)
        core = cluster[cluster.leader]._core
        receive, leader, since = core.on_site_work, cluster.leader, len(cluster.lineage)

        def receive_altered(member, message, now):
            work = message.studies.get("toy")
            if member == victim and work and work.report:
                work = replace(work, report=replace(work.report, norms=Norms(0.0, 0.0)))
                message = replace(message, studies={"toy": work})
            return receive(member, message, now)

        vars(core)["on_site_work"] = receive_altered
        await cluster.wait_for_round(since)
        assert cluster.lineage[since].leader != leader
        assert all(each[victim].norms.parameters for v, each in study(cluster).progress.sites.reports.items() if v)


@pytest.mark.parametrize("field", ["weight", "levels"])
@on_virtual_time
async def test_leader_that_gives_members_different_ranges_commits_no_model(tmp_path, field):
    async with running(tmp_path, nodes=4, privacy=SUM, rounds=rounds()) as cluster:
        victim, since = await follower_after_round(cluster, 2), len(cluster.lineage)

        def change(peer, message):
            if peer != victim or not isinstance(message, Ranges):
                return message
            # Both changes keep the header's sum divisible by the number of members.
            changes = {"weight": message.weight + 4, "levels": bytes(level + 4 for level in message.levels)}
            return replace(message, **{field: changes[field]})

        change_messages(cluster, cluster.leader, change)
        await cluster.wait_for_round(since)
        assert (cluster.lineage[since].updates, cluster.lineage[since].digest) == (0, cluster.lineage[since - 1].digest)


@pytest.mark.ci_cases("nothing")
@pytest.mark.parametrize("instead", ["nothing", "confirmation", "accusation"])
@on_virtual_time
async def test_member_that_withholds_its_ranges_is_excluded(tmp_path, instead):
    async with running(tmp_path, nodes=4, privacy=SUM, rounds=rounds(deadline_s=30.0)) as cluster:
        faulty, since = await follower_after_round(cluster, 2), len(cluster.lineage)

        def change(_, message):
            if not isinstance(message, MaskedRanges):
                return message
            cohort = cluster[faulty]._dispatcher.handlers.secagg.participant._cohort
            fields, victim = (cohort.term, cohort.round, cohort.id), max({*cohort.members} - {faulty})
            return {"confirmation": SharesStored(*fields), "accusation": SharesMissing(*fields, (victim,))}.get(instead)

        change_messages(cluster, faulty, change)
        await cluster.wait_for_round(since + 1, within_s=70)
        first, second = cluster.lineage[since : since + 2]
        assert (first.updates, *first.absent) == (second.updates, *second.absent) == (3, faulty)
        assert second.duration_s < first.duration_s or first.duration_s < 10, "it is forgiven in one round only"


@on_virtual_time
async def test_every_node_names_required_member_that_withholds_its_ranges(tmp_path):
    async with running(tmp_path, nodes=4, privacy=SUM, rounds=rounds(2, quorum=4)) as cluster:
        faulty = await follower_after_round(cluster, 2)
        change_messages(cluster, faulty, lambda _, message: None if isinstance(message, MaskedRanges) else message)

        def names_it(node):
            return any(problem.stops and problem.node == faulty for problem in node.status().problems)

        await cluster.until(lambda: all(map(names_it, cluster.up.values())), within_s=20)
        del vars(cluster[faulty]._services.mesh)["send"]
        await wait_for_end(cluster)
        assert not any(map(names_it, cluster.up.values()))
