"""A result says whom it describes, and is the same on every node."""

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.cli.shared.summary_output import print_summary
from appliance.node.status.site_participation import training_rounds
from appliance.node.status.site_results import round_results, site_results
from appliance.sdk.methods.builder import describe_methods
from appliance.sdk.summary_tables import summary_tables
from bench.intervals import count, delong, draw
from tests.simulated.virtual import site_faults
from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import require_approval, set_approval, start
from tests.simulated.virtual.studies_helpers import lineage, wait_until_finished
from tests.simulated.virtual.study_rounds_helpers import ONE_ROUND
from tests.simulated.virtual.validation_sites_helpers import make_study

ROWS = {
    name: draw(np.random.default_rng(index), rows, 0.3)
    for index, (name, rows) in enumerate({"node0": 400, "node1": 200, "node2": 8, "node3": 800}.items())
}


def binary_study(name, *validation_only, **privacy):
    return replace(make_study(name, *validation_only, last=2, **privacy), task=replace(TOY, options={"classes": 2}))


def claim_rows(cluster):
    for name, rows in ROWS.items():
        site_faults.claim_metrics(cluster, name, lambda _, rows=rows: count(*rows))


@pytest.mark.release
@on_virtual_time
async def test_summary_keeps_the_external_site_apart_and_names_the_missing_ones(tmp_path):
    async with running(tmp_path, nodes=5, rounds=ONE_ROUND, start=False) as cluster:
        require_approval(cluster, "node4")
        cluster.start()
        await wait_until_finished(cluster, "toy")
        claim_rows(cluster)
        await start(cluster, "node0", binary_study("new", "node3", site_calibration="shared"))
        await start(cluster, "node0", binary_study("old", "node3"))
        await start(cluster, "node0", binary_study("hidden", "node3", site_metrics=UNSET))
        await wait_until_finished(cluster, "new", "old", "hidden")
        new, old, hidden = (cluster["node0"].summary(name) for name in ("new", "old", "hidden"))
        assert cluster["node4"].summary("new") == new
        released = cluster["node0"].lineage(study="new")[new.version].metrics
        assert not cluster.faults()

    parts = {part.site: (part.role, part.trained, part.evaluated) for part in new.sites}
    assert parts == {
        "node0": ("internal", True, True),
        "node1": ("internal", True, True),
        "node2": ("internal", True, False),
        "node3": ("external", False, True),
        "node4": ("internal", False, False),
    }
    assert "node2" in new.participation["missing"]
    assert "node4" in new.participation["missing"]

    assert new.main_metrics == list(new.metrics)[:3] == ["auroc", "observed_expected", "loss"]
    assert "sensitivity" in new.metrics

    internal, external, everyone = new.groups
    assert (internal.sites, internal.rows, external.sites, external.rows) == (["node0", "node1"], 600, ["node3"], 800)
    assert (everyone.role, everyone.rows, everyone.estimates["auroc"].value) == ("mixed", 1400, released.auroc)
    assert external.events == ROWS["node3"][1].sum()
    auroc = external.estimates["auroc"]
    assert (auroc.value, auroc.lower, auroc.upper) == pytest.approx(delong(*ROWS["node3"]), abs=1e-3)
    assert all(group.calibration and "observed_expected" in group.estimates for group in new.groups)

    # Without the key, a site's results have only what release 0.4 shares.
    assert [site.events for site in old.by_site] == [site.events for site in new.by_site]
    assert not any(site.calibration or "observed_expected" in site.estimates for site in old.by_site)
    assert old.groups[-1].calibration == everyone.calibration

    # Without site metrics, all rows select the model.
    assert [(group.role, "node3" in group.sites) for group in hidden.groups] == [("internal", True)]
    assert hidden.by_site == []


@on_virtual_time
async def test_small_class_is_in_no_figure_and_the_external_result_stays(tmp_path, capsys):
    few_events = np.full(48, -2.0), np.arange(48) < 5
    async with running(tmp_path, nodes=4, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        claim_rows(cluster)
        site_faults.claim_metrics(cluster, "node2", lambda _: count(*few_events))
        await start(cluster, "node0", binary_study("s", "node3", site_calibration="shared"))
        await wait_until_finished(cluster, "s")
        for name in ("a", "b"):
            sites = ("node2", "node3") if name == "a" else ("node2",)
            study = binary_study(name, sites=sites, trusted_sites=True)
            await start(cluster, "node2", replace(study, initial="study:s", rounds=replace(study.rounds, last=0)))
        await wait_until_finished(cluster, "a", "b")
        trained, with_external, alone = (cluster["node0"].summary(name) for name in ("s", "a", "b"))
        (details,) = (each for each in cluster["node0"].studies() if each.study.name == "a")
        methods = dict(describe_methods(details).model)

    assert [site.name for site in trained.by_site if not site.estimates] == ["node1", "node2"]
    assert trained.groups[0].events == ROWS["node0"][1].sum() + ROWS["node1"][1].sum() + 5
    assert "auroc" not in trained.groups[0].estimates, "it would be that of node0 alone"
    assert not trained.groups[0].calibration
    print_summary(with_external, is_complete=False)
    short = capsys.readouterr().out
    assert f"version {trained.version} of s" in short
    assert "fewer than 10" in short, "it explains the withheld group"
    assert any("fewer than 10" in note for note in trained.detail_notes), "only single sites are withheld"
    assert f"version {trained.version} of" in methods["Evaluated model"]
    assert "Local training" in methods

    assert [group.name for group in with_external.groups if group.estimates] == ["external"]
    assert [(part.site, part.trained) for part in with_external.sites] == [("node2", True), ("node3", False)]
    assert any("Only a part" in note for note in summary_tables(with_external)["notes"]["note"])
    assert (alone.metrics, alone.groups[0].events, alone.groups[0].rows) == ({}, None, 48)


@pytest.mark.release
@on_virtual_time
async def test_rounds_that_a_rollback_discarded_did_not_train_the_model(tmp_path):
    """Round 3 ruins the model. The sites vote for a rollback, and all later models improve."""

    def counts(order):
        if order.study_round == 4 and not any(model.because for model in lineage(cluster, "s")):
            return Counts.of(1000, 100, 9.0)
        return Counts.of(1000, 800 + len(lineage(cluster, "s")), 0.5)

    async with running(tmp_path, nodes=4, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        for name in ROWS:
            site_faults.claim_metrics(cluster, name, counts)
        await start(cluster, "node0", make_study("s", last=5))
        await wait_until_finished(cluster, "s")
        assert [model.rolled_back_to for model in lineage(cluster, "s") if model.because] == [3]
        summary = cluster["node0"].summary("s")

    assert {part.training for part in summary.sites} == {"trained in 4 of 4 rounds"}
    [limit] = set(summary.notes) - {*summary.detail_notes, *summary.method_notes}
    assert "rollback" in limit


@pytest.mark.release
@on_virtual_time
async def test_study_that_can_not_advance_names_the_site(tmp_path):
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        study = replace(make_study("s"), task=replace(TOY, options={"odd": "raises", "at": [2]}))
        await start(cluster, "node0", study)

        def text():
            return cluster["node1"].status().studies[-1].text

        await cluster.until(lambda: "node2 (its task failed)" in text())
        for _ in range(10):
            await cluster.run(7)
            assert "node2" in text()


@pytest.mark.ci_cases("dropped")
@pytest.mark.parametrize("retained_reports", [200, 1], ids=["retained", "dropped"])
@on_virtual_time
async def test_weights_are_those_of_the_rounds_that_trained_the_model(tmp_path, monkeypatch, retained_reports):
    monkeypatch.setattr("appliance.federation.studies.site_metrics.RETAINED_REPORTS", retained_reports)
    async with running(tmp_path, nodes=4, rounds=ONE_ROUND, start=False) as cluster:
        require_approval(cluster, "node3")
        cluster.start()
        await wait_until_finished(cluster, "toy")
        for site, rows in {"node0": 100, "node1": 100, "node2": 200, "node3": 400}.items():
            site_faults.claim_rows(cluster, site, rows)
        study = make_study("s", last=8)
        await start(cluster, "node0", replace(study, rounds=replace(study.rounds, interval_s=5.0)))
        await cluster.until(lambda: len(lineage(cluster, "s")) >= 5)
        await set_approval(cluster, "node3", "s", approves=True)
        await wait_until_finished(cluster, "s")
        state = cluster["node0"]._core.studies.by_name["s"]

    trained = [model for model, _ in training_rounds(state)]
    with_late_site = [model.version for model in trained if "node3" not in model.absent]
    fraction = len(with_late_site) / len(trained)
    assert 0 < fraction < 1

    last = site_results(state, trained[0].version)
    assert last == round_results(state, trained[0].version)
    assert (last["node3"].samples, last["node3"].share) == (400, pytest.approx(fraction / 2))
    assert last["node2"].share == pytest.approx(fraction / 4 + (1 - fraction) / 2)

    if retained_reports > 1:
        only_evaluated = site_results(state, min(with_late_site) - 1)
        assert only_evaluated["node3"].metrics is not None
        assert [(each.samples, each.share) for each in only_evaluated.values()] == [
            (100, pytest.approx(0.25)),
            (100, pytest.approx(0.25)),
            (200, pytest.approx(0.5)),
            (0, 0.0),
        ]
