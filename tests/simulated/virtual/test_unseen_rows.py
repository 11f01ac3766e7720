"""An evaluation says which rows it describes, and every node agrees on the sites that are external to its model."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.federation.studies.archival import find_archivable
from appliance.federation.studies.state_machine import Studies
from appliance.node.status.data_views import with_data
from appliance.protocol.data_reports import DataState
from appliance.protocol.operator_requests import RollBack, SetStudyState
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Study
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.data_checks_helpers import plan, write_table
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.members_helpers import configure_as_joining
from tests.simulated.virtual.operators import start, submit_request
from tests.simulated.virtual.studies_helpers import wait_until_finished

pytestmark = pytest.mark.slow
TRAINERS = ["node0", "node1", "node2"]
SHARED = Privacy("sum", site_metrics="shared")
ROWS = 200


async def evaluate(cluster, name, initial, privacy, rows="unseen", **task_changes):
    """Run an evaluation, and return its view, which must be the same at every node."""
    task = replace(cluster["node0"].studies()[0].study.task, **task_changes)
    rounds = Rounds(last=0, interval_s=0.0, rows=rows)
    await start(cluster, "node0", Study(name, initial=f"study:{initial}", task=task, rounds=rounds, privacy=privacy))
    await wait_until_finished(cluster, name)
    await cluster.run(2)

    views = [details.view for node in cluster.up.values() for details in node.studies() if details.study.name == name]
    assert all(replace(view.data, notes=[]) == replace(views[0].data, notes=[]) for view in views)
    return views[0]


def evaluated_rows(view):
    return {site: data.evaluated_rows for site, data in view.data.sites.items()}


def notes_on_others(view):
    """Return a view's notes, without those that only this site has."""
    own = set(view.data.notes) - set(view.shared_notes)
    return [note for note in view.notes if note not in own]


def results(cluster, *names):
    """Return what each node says about these studies' results."""
    found = []
    for node in cluster.up.values():
        views = [details.view for details in node.studies() if details.study.name in names]
        found.extend((node.summary(view.name), view.data, view.notes, view.shared_notes) for view in views)
    return found


@pytest.mark.release
@on_virtual_time
async def test_evaluation_uses_unseen_rows_and_says_which(tmp_path):
    settings = plan(tmp_path, "sum", 2, {}, {}, {}, {}, {})
    settings["rounds"] = Rounds(last=2, interval_s=0.0, validation_only=("node3",))
    settings["privacy"] = replace(SHARED, sites=(*TRAINERS, "node3"))
    async with running(tmp_path, **settings) as cluster:
        await cluster.wait_for_round(0)
        first = cluster.lineage[0].study
        await wait_until_finished(cluster, first)

        split = await evaluate(cluster, "split", first, SHARED, rows=UNSET)
        assert all(site.evaluated_rows < ROWS and site.total_rows is None for site in split.data.sites.values())
        assert "validation split" in str(split.shared_notes)

        exam = await evaluate(cluster, "exam", "split", SHARED)
        expected = {site: split.data.sites[site].evaluated_rows for site in TRAINERS} | {"node3": ROWS, "node4": ROWS}
        assert evaluated_rows(exam) == expected
        assert {data.total_rows for data in exam.data.sites.values()} == {ROWS}
        assert exam.data.trained_sites == exam.data.selecting_sites == TRAINERS
        assert not exam.shared_notes

        for name, privacy in {"rounded": Privacy("sum"), "sealed": Privacy("sealed")}.items():
            hidden = await evaluate(cluster, name, first, privacy)
            assert hidden.best.metrics.samples > split.best.metrics.samples
            assert {(data.evaluated_rows, data.total_rows) for data in hidden.data.sites.values()} == {(None, None)}
            assert ["part" in note for note in hidden.shared_notes] == [True]

        study = cluster["node0"]._core.studies.by_name["rounded"].study
        assert DataState(rows="unseen", total_rows=ROWS).find_error(study)

        tuning = Study("tuning", initial=f"study:{first}", task=study.task, rounds=Rounds(last=1, interval_s=0.0))
        await start(cluster, "node0", replace(tuning, privacy=SHARED))
        await wait_until_finished(cluster, "tuning")
        await cluster.run(2)
        published = results(cluster, "exam", "tuning")

        await submit_request(cluster, "node0", SetStudyState(first, "delete"))
        await submit_request(cluster, "node0", SetStudyState("split", "delete"))
        await cluster.run(10)
        assert results(cluster, "exam", "tuning") == published

        orphan = await evaluate(cluster, "orphan", "exam", SHARED)
        assert evaluated_rows(orphan) == expected
        assert orphan.data.trained_sites == orphan.data.selecting_sites == TRAINERS
        assert not notes_on_others(orphan)

        archive = find_archivable(cluster["node0"]._core.studies, Studies(), index=1, by=None)
        [archived] = [record.saved.to_state() for record in archive if record.saved.study.name == "exam"]
        data = with_data(exam, archived).data
        assert data.trained_sites == data.selecting_sites == TRAINERS


@pytest.mark.release
@on_virtual_time
async def test_rollback_of_the_parent_makes_no_trained_row_unseen(tmp_path):
    settings = plan(tmp_path, "sum", 6, {}, {}, {}, {})
    settings["rounds"] = Rounds(last=6, interval_s=5.0, validation_only=("node3",))
    settings["privacy"] = SHARED
    async with running(tmp_path, **settings) as cluster:
        await cluster.wait_for_round(4)
        first = cluster.lineage[0].study
        await submit_request(cluster, "node0", RollBack(2))
        await wait_until_finished(cluster, first)
        assert 2 in [model.rolled_back_to for model in cluster.lineage]

        split = await evaluate(cluster, "split", first, SHARED, rows=UNSET)
        exam = await evaluate(cluster, "exam", first, SHARED)
        assert evaluated_rows(exam) == evaluated_rows(split) | {"node3": ROWS}
        assert exam.data.trained_sites == TRAINERS
        assert not notes_on_others(exam)


@pytest.mark.release
@on_virtual_time
async def test_member_that_joined_after_the_parent_finished_is_external(tmp_path):
    settings = plan(tmp_path, "sum", 2, {}, {}, {}, {})
    settings["rounds"] = Rounds(last=2, interval_s=0.0)
    settings["privacy"] = SHARED
    async with running(tmp_path, start=False, **settings) as cluster:
        addition = configure_as_joining(cluster, "node3")
        cluster.start(*TRAINERS)
        await cluster.wait_for_round(0)
        first = cluster.lineage[0].study
        await wait_until_finished(cluster, first)

        cluster.start("node3")
        await submit_request(cluster, "node0", addition)
        await cluster.until(lambda: "node3" in cluster["node0"].members().voters)

        exam = await evaluate(cluster, "exam", first, SHARED)
        assert [site for site, rows in evaluated_rows(exam).items() if rows == ROWS] == ["node3"]
        roles = {part.site: part.role for part in cluster["node3"].summary("exam").sites}
        assert roles == dict.fromkeys(TRAINERS, "internal") | {"node3": "external"}
        assert not notes_on_others(exam)


@on_virtual_time
async def test_evaluation_of_a_regression_has_no_note_on_a_vote(tmp_path):
    settings = plan(tmp_path, "sum", 1, {}, {}, {})
    settings["task"] = replace(settings["task"], options={"label": "income", "numbers": ["debt"], "held_out": 0.5})
    settings["privacy"] = SHARED
    async with running(tmp_path, **settings) as cluster:
        await cluster.wait_for_round(0)
        first = cluster.lineage[0].study
        await wait_until_finished(cluster, first)

        exam = await evaluate(cluster, "exam", first, SHARED)
        assert exam.best is not None
        assert not notes_on_others(exam)


@on_virtual_time
async def test_new_year_with_few_events_has_metrics_unless_the_cohort_is_narrowed(tmp_path):
    settings = plan(tmp_path, "sum", 1, {}, {}, {})
    options = settings["task"].options | {"where": {"debt": {"from": 0}}}
    settings |= {"task": replace(settings["task"], options=options), "privacy": SHARED}
    async with running(tmp_path, start=False, **settings) as cluster:
        for seed, (site, rows) in enumerate(zip(TRAINERS, (ROWS, ROWS, 14), strict=True), start=10):
            year = write_table(tmp_path / f"{seed}.csv", seed, rows=rows)
            cluster.configure([site], data=cluster.configs[site].data | {"year": year})
        cluster.start()
        await cluster.wait_for_round(0)
        first = cluster.lineage[0].study
        await wait_until_finished(cluster, first)

        same = await evaluate(cluster, "same", first, SHARED, data="year")
        assert evaluated_rows(same)["node2"] == 14
        assert "rows differ" in str(same.notes)
        assert "rows differ" in str(same.shared_notes)

        narrower = options | {"where": {"debt": {"from": 0.1}}}
        narrowed = await evaluate(cluster, "narrowed", first, SHARED, data="year", options=narrower)
        assert [site for site, data in narrowed.data.sites.items() if data.lacks_validation] == ["node2"]
        assert "few events" in str(narrowed.shared_notes)
