"""Status, ``study show``, the metrics and the evidence report in how many training rounds each site took part."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from appliance.cli import status as status_command
from appliance.cli.shared.rendering import console
from appliance.cli.shared.summary_output import print_site_weights
from appliance.cli.study.show import review_here
from appliance.common.absence_reasons import STUDY_REFUSED_TEXT
from appliance.evidence import check
from appliance.node.api.metrics import render_metrics
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Aggregation, Privacy, Rounds
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.members_helpers import configure_as_joining
from tests.simulated.virtual.operators import (
    read_evidence,
    remove_member,
    require_approval,
    set_approval,
    start,
    submit_request,
    toy_study,
)

ROUNDS = Rounds(interval_s=20.0, deadline_s=10.0)
THREE_ROUNDS = replace(ROUNDS, interval_s=0.0, last=3)
FOUNDERS = ("node0", "node1", "node2")
exchanges = pytest.mark.parametrize("privacy", [Privacy("sealed"), Privacy("sum")], ids=["sealed", "sum"])


def view(cluster: Cluster, name: str = "toy"):
    return next(each for each in cluster["node0"].status().studies if each.name == name)


async def finished(cluster: Cluster, name: str = "toy"):
    def is_finished():
        studies = cluster["node0"].status().studies if "node0" in cluster.up else ()
        return any((each.name, each.state) == (name, "finished") for each in studies)

    await cluster.until(is_finished, within_s=300)
    return view(cluster, name)


def counts(study):
    return {site: (each.present, each.rounds) for site, each in study.participation.items()}


def shown(cluster: Cluster, name: str = "toy") -> tuple[str, str]:
    """Return the output of ``status`` and the rows of ``study show``, each on one line."""
    node, out = cluster["node0"], console()
    with out.capture() as capture:
        out.print(status_command.render(node.status()))
    details = next(each for each in node.studies() if each.study.name == name)
    file = cluster.state_dirs["node0"].with_name("node.toml")
    sites = review_here(details, file, cluster.configs["node0"], node.studies()).sections[-1]
    rows = " ".join(text for topic in sites.topics for text in topic.texts)
    return " ".join(capture.get().split()), " ".join(rows.split())


async def assert_evidence_agrees(cluster: Cluster, name: str = "toy") -> None:
    path = cluster.folder / "evidence.json"
    path.write_bytes(await read_evidence(cluster, "node0", name))
    report = check.check(path, next(cluster.folder.rglob("ca.pem")), [])
    lines = [line for line in report if line.startswith("participation:")]
    assert lines == [f"participation: {site} {each.text}" for site, each in view(cluster, name).participation.items()]


@pytest.mark.release
@exchanges
@on_virtual_time
async def test_late_site_is_a_problem_until_it_takes_part(tmp_path: Path, privacy: Privacy) -> None:
    slow = {"node3"}

    def training_s(_: object, node: str) -> float:
        return 15.0 if node in slow else 0.1

    async with running(tmp_path, nodes=4, privacy=privacy, rounds=ROUNDS, training_s=training_s) as cluster:
        await cluster.wait_for_round(2)
        kinds = set()
        for _ in range(60):
            await cluster.run(1.0)
            for node in cluster.up.values():
                [problem] = [each for each in node.status().problems if each.node == "node3"]
                kinds.add(problem.kind)
        assert "left-out" in kinds
        assert b'p2pfl_site_left_out{site="node3",study="toy"} 1.0' in render_metrics(cluster["node0"], tmp_path)
        slow.clear()
        await cluster.until(lambda: view(cluster).participation["node3"].present)
        await cluster.until(lambda: cluster["node0"].status().verdict == "Cluster is healthy.", within_s=5)
        assert b'p2pfl_site_left_out{site="node3",study="toy"} 0.0' in render_metrics(cluster["node0"], tmp_path)


@pytest.mark.release
@exchanges
@on_virtual_time
async def test_finished_study_shows_the_site_that_never_trained(tmp_path: Path, privacy: Privacy) -> None:
    def training_s(_: object, node: str) -> float:
        return 15.0 if node == "node3" else 0.1

    async with running(tmp_path, nodes=4, privacy=privacy, rounds=THREE_ROUNDS, training_s=training_s) as cluster:
        study = await finished(cluster)
        assert counts(study) == {**dict.fromkeys(FOUNDERS, (3, 3)), "node3": (0, 3)}
        assert study.participation["node3"].absences == {"late": 3}
        assert not cluster["node0"].status().problems
        assert all("trained in 0 of 3 rounds; missed 3 (it did not finish in time)" in text for text in shown(cluster))
        assert b'{outcome="late",site="node3",study="toy"} 3.0' in render_metrics(cluster["node0"], tmp_path)
        await assert_evidence_agrees(cluster)


@pytest.mark.release
@on_virtual_time
async def test_site_that_is_up_only_between_rounds_is_a_problem(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=replace(ROUNDS, interval_s=100.0)) as cluster:
        await cluster.wait_for_round(1)
        cluster.kill("node3")
        await cluster.run_rounds(2, within_s=400)
        assert [each.kind for each in cluster["node0"].status().problems] == ["site-down"]
        cluster.start("node3")
        await cluster.run(15)
        for node in cluster.up.values():
            assert [(each.kind, each.node) for each in node.status().problems] == [("left-out", "node3")]
        await submit_request(cluster, "node0", SetStudyState("toy", "pause"))
        await cluster.until(lambda: not cluster["node0"].status().problems, within_s=5)


@pytest.mark.release
@exchanges
@on_virtual_time
async def test_refusal_is_shown_as_such_and_is_no_problem(tmp_path: Path, privacy: Privacy) -> None:
    async with running(tmp_path, nodes=4, privacy=privacy, rounds=ROUNDS, start=False) as cluster:
        require_approval(cluster, "node3")
        cluster.start()
        await cluster.wait_for_round(0)
        await set_approval(cluster, "node3", "toy", approves=False)
        await cluster.run_rounds(3)
        assert cluster["node0"].lineage()[-1].absent == {"node3": STUDY_REFUSED_TEXT}
        assert cluster.find_logs(f"missing node3 ({STUDY_REFUSED_TEXT})")
        assert view(cluster).participation["node3"].absences.keys() == {"refused"}
        assert not cluster["node0"].status().problems
        await assert_evidence_agrees(cluster)


@pytest.mark.release
@on_virtual_time
async def test_only_named_sites_count_and_validation_site_evaluates(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=replace(THREE_ROUNDS, last=1)) as cluster:
        await finished(cluster)
        study = toy_study("named", exchange="sum")
        rounds = replace(study.rounds, validation_only=("node2",))
        await start(cluster, "node0", replace(study, rounds=rounds, privacy=replace(study.privacy, sites=FOUNDERS)))
        result = await finished(cluster, "named")
        assert counts(result) == dict.fromkeys(FOUNDERS, (3, 3))
        assert result.participation["node2"].text == "evaluated in 3 of 3 rounds"
        await assert_evidence_agrees(cluster, "named")


@pytest.mark.release
@exchanges
@on_virtual_time
async def test_new_member_counts_from_its_approval_and_removal_changes_no_count(
    tmp_path: Path, privacy: Privacy
) -> None:
    async with running(tmp_path, nodes=5, privacy=privacy, rounds=ROUNDS, start=False) as cluster:
        addition = configure_as_joining(cluster, "node4")
        cluster.start(*FOUNDERS, "node3")
        await cluster.wait_for_round(3)
        before = view(cluster).trained_rounds
        cluster.start("node4")
        await submit_request(cluster, "node0", addition)
        await cluster.run_rounds(2)
        until_removal = view(cluster).trained_rounds
        await remove_member(cluster, "node3")
        await cluster.run_rounds(2, *FOUNDERS, "node4")
        total, found = view(cluster).trained_rounds, counts(view(cluster))
        assert until_removal <= found.pop("node3")[0] < total
        assert found == {**dict.fromkeys(FOUNDERS, (total, total)), "node4": (total - before,) * 2}
        await assert_evidence_agrees(cluster)


@pytest.mark.release
@on_virtual_time
async def test_rejected_sealed_update_credits_no_site(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=4, rounds=replace(THREE_ROUNDS, last=1)) as cluster:
        await finished(cluster)
        capped = replace(toy_study("capped", None), rounds=ROUNDS, aggregation=Aggregation(most_samples=40))
        await start(cluster, "node0", capped)
        await cluster.until(lambda: view(cluster, "capped").trained_rounds == 2)
        assert {(each.present, each.unknown) for each in view(cluster, "capped").participation.values()} == {(0, 2)}
        assert "updates-missing" in [each.kind for each in cluster["node0"].status().problems]
        await assert_evidence_agrees(cluster, "capped")


@on_virtual_time
async def test_result_lists_the_weight_of_a_dominant_site(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    privacy = Privacy("sum", site_metrics="shared")
    async with running(tmp_path, nodes=3, privacy=privacy, rounds=THREE_ROUNDS) as cluster:
        print_site_weights(await finished(cluster))
    assert re.search(r"node2 +\d+ +57\.1 %", capsys.readouterr().out)
