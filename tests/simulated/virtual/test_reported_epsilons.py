"""A dataset's privacy budget binds the epsilons that a study's code reports."""

import contextlib

import pytest
from msgspec.structs import replace

from appliance.federation.studies.state import StudyState
from appliance.protocol.settings import Privacy
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.earlier_release import EarlierRelease
from tests.simulated.virtual.faulty_sums_helpers import all_up, rounds, wait_for_end
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.restores import restore

SITE = "node1"
PRIVACY = {
    "sum": Privacy("sum", epsilon=1.0),
    "shared": Privacy("sum", epsilon=1.0, site_metrics="shared"),
    "sealed": Privacy("sealed", epsilon=1.0),
}


def set_budget(cluster):
    data = cluster.configs[SITE].data
    cluster.configure([SITE], data={name: replace(each, epsilon=5.0) for name, each in data.items()})


def report_epsilons(cluster, epsilon_of_round, site=SITE):
    """Make the site report this epsilon in each training round, and none otherwise. Return the trained rounds."""
    trainer = cluster[site]._services.trainer
    run = trainer.run
    trained = []

    def misreport(assignment):
        result = run(assignment)
        study_round = assignment.order.study_round
        if result is None or not study_round:
            return result and replace(result, epsilon=0.0)
        trained.append(study_round)
        return replace(result, epsilon=epsilon_of_round(study_round))

    trainer.run = misreport
    return trained


def contributions(cluster):
    """Return the number of updates in each training round."""
    return [entry.updates for entry in cluster[SITE].lineage() if entry.study_round]


def guarantees(cluster):
    return {node.status().studies[0].guarantee.kind for node in cluster.up.values()}


def names_the_budget(cluster):
    return any("[data." in fault for fault in cluster[SITE].status().faults)


@pytest.mark.ci_cases("sum-50.0", "sealed-0.0")
@pytest.mark.parametrize("epsilon", [0.0, 50.0])
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_site_with_a_budget_sends_no_unaccounted_update(tmp_path, exchange, epsilon):
    async with running(tmp_path, nodes=4, start=False, privacy=PRIVACY[exchange], rounds=rounds(2)) as cluster:
        set_budget(cluster)
        cluster.start()
        await all_up(cluster)
        trained = report_epsilons(cluster, lambda _: epsilon)
        await cluster.until(lambda: names_the_budget(cluster))
        await wait_for_end(cluster)

        assert contributions(cluster) == [3, 3]
        assert len(trained) <= 2
        assert guarantees(cluster) == {"private"}


@pytest.mark.ci_cases("sum-restart", "sealed-reload")
@pytest.mark.parametrize("change", ["restart", "reload"])
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_new_budget_applies_to_a_pending_update(tmp_path, exchange, change):
    def training_s(_, site):
        return 0.1 if site == SITE else 30.0

    settings = {"privacy": PRIVACY[exchange], "rounds": replace(rounds(1), deadline_s=600), "training_s": training_s}
    async with running(tmp_path, nodes=4, **settings) as cluster:
        await all_up(cluster)
        trained = report_epsilons(cluster, lambda _: 50.0)
        await cluster.until(lambda: trained and cluster[SITE]._core.participant.updates.by_study, within_s=600)

        set_budget(cluster)
        cluster.allow_file_loss()  # the update is discarded, so its training is repeated
        if change == "reload":
            cluster[SITE].reload()
        else:
            cluster.kill(SITE)
            cluster.start(SITE)
            await all_up(cluster)
            report_epsilons(cluster, lambda _: 50.0)
        await cluster.until(lambda: contributions(cluster), within_s=900)
        assert contributions(cluster) == [3]


@pytest.mark.ci_cases("shared-True", "sealed-False")
@pytest.mark.parametrize("has_budget", [True, False])
@pytest.mark.parametrize("exchange", PRIVACY)
@on_virtual_time
async def test_falling_epsilon_makes_the_guarantee_unknown(tmp_path, exchange, has_budget):
    epsilons = {1: 0.5, 2: 0.3, 3: 0.6}
    async with running(tmp_path, nodes=4, start=False, privacy=PRIVACY[exchange], rounds=rounds(3)) as cluster:
        if has_budget:
            set_budget(cluster)
        cluster.start()
        await all_up(cluster)
        report_epsilons(cluster, epsilons.get)
        await cluster.until(lambda: len(contributions(cluster)) >= 2)
        await cluster.until(lambda: names_the_budget(cluster) == has_budget)  # the study's end clears the fault
        await wait_for_end(cluster)

        assert guarantees(cluster) == {"unknown"}
        assert contributions(cluster) == ([4, 3, 3] if has_budget else [4, 4, 4])
        assert "fallen" in cluster[SITE].status().studies[0].guarantee.reason
        assert cluster.find_logs("from 0.5 to 0.3", SITE)


def names_a_fall(cluster):
    return any(problem.kind == "fault-epsilon" for problem in cluster[SITE].status().problems)


@pytest.mark.ci_cases("restore-0.2-unknown", "restore-1.0-private", "upgrade-0.2-private")
@pytest.mark.parametrize(
    ("event", "epsilon", "guarantee"),
    [
        ("restore", 0.2, "unknown"),
        ("restore", 1.0, "private"),
        ("loss", 0.2, "unknown"),
        ("restart", 0.2, "private"),
        ("upgrade", 0.2, "private"),
    ],
)
@on_virtual_time
async def test_site_that_lost_its_reports_needs_the_studys_highest_epsilon(
    tmp_path, monkeypatch, event, epsilon, guarantee
):
    monkeypatch.setattr(StudyState, "has_program_epsilon", True)
    settings = {"privacy": PRIVACY["sum"], "rounds": replace(rounds(4), quorum=4), "training_s": lambda *_: 3.0}

    release = EarlierRelease(protocol=6)
    async with contextlib.AsyncExitStack() as stack:
        if event == "upgrade":
            stack.enter_context(release)
        cluster = await stack.enter_async_context(running(tmp_path, nodes=4, **settings))
        await all_up(cluster)
        for site in cluster.up:
            report_epsilons(cluster, lambda _, site=site: 0.1 if site == SITE else 0.5, site)
        await cluster.until(lambda: contributions(cluster))
        backup = cluster.copy(SITE)
        await cluster.until(lambda: len(contributions(cluster)) == 3)

        cluster.kill(SITE)
        if event != "restart":
            (cluster.state_dirs[SITE] / "epsilons").unlink()
        if event == "restore":
            await restore(cluster, SITE, backup)
        else:
            cluster.start(SITE)
            await all_up(cluster)
        trained = report_epsilons(cluster, lambda _: epsilon)
        if guarantee == "unknown":
            await cluster.until(lambda: names_a_fall(cluster))
        await wait_for_end(cluster)

        assert trained
        assert guarantees(cluster) == {guarantee}


@on_virtual_time
async def test_constant_epsilon_and_evaluations_without_one_are_accepted(tmp_path):
    async with running(tmp_path, nodes=3, start=False, privacy=PRIVACY["sum"], rounds=rounds(2)) as cluster:
        set_budget(cluster)
        cluster.start()
        await all_up(cluster)
        report_epsilons(cluster, lambda _: 1.0)
        await wait_for_end(cluster)

        assert contributions(cluster) == [3, 3]
        assert guarantees(cluster) == {"private"}
