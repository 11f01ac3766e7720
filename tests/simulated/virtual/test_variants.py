"""Proposals, and approvals that cover variants, on whole nodes."""

import contextlib
import json

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.consent.approvals import Approvals, VariantApproval
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.approval_terms import Original
from appliance.protocol.operator_requests import SetApproval, SetStudyState
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from tests.simulated.virtual.evidence_helpers import verify
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import (
    propose,
    read_evidence,
    require_approval,
    set_approval,
    start,
    submit_request,
)
from tests.simulated.virtual.restores import restore
from tests.simulated.virtual.study_sites_helpers import idle_cluster, trained, until_finished, view

SITES = ("node0", "node1", "node2", "node3")
OPTIONS = {"label": "y", "classes": ["0", "1"], "numbers": ["a", "b"], "hidden": [4], "split": {"group": "id"}}
BASE = Study(
    name="base",
    task=TaskSettings(name="tabular", data="rows", options=OPTIONS),
    rounds=Rounds(last=2, interval_s=0.0, deadline_s=20.0),
    privacy=Privacy(exchange="sum", sites=SITES),
)


@contextlib.asynccontextmanager
async def consortium(folder):
    table = folder / "rows.csv"
    table.write_text("id,a,b,y\n" + "".join(f"p{n},{n % 7},{n % 11},{int(n % 7 > 3)}\n" for n in range(150)))
    async with idle_cluster(folder, nodes=4, start=False) as cluster:
        require_approval(cluster, *SITES)
        for site, config in list(cluster.configs.items()):
            data = {"rows": Data(source="table", path=table)}
            cluster.configure([site], data=data, studies=replace(config.studies, first=None))
        cluster.start()
        await cluster.wait_for_leader()
        yield cluster


def approvals(cluster, site):
    return Approvals(cluster.folder / "c" / site, "ask")


def details(cluster, site, name):
    return next(each for each in cluster[site].studies() if each.view.name == name)


async def approve_variants(cluster, count, study=BASE, sites=SITES):
    for site in sites:
        await cluster.until(lambda site=site: view(cluster, site, study.name))
        await set_approval(cluster, site, study.name, approves=True)
        started = details(cluster, site, study.name)
        approval = VariantApproval(
            study=study, proposer=started.by, started_at=started.at, initial_model=started.initial_model, count=count
        )
        approvals(cluster, site).add_variants(approval)
        decision = SetApproval(study=study.name, digest=study.digest, approves=True, variants=count, note="vote 7")
        await submit_request(cluster, site, decision)


async def run_original(cluster, count, study=BASE):
    await start(cluster, "node0", study)
    await approve_variants(cluster, count, study)
    await until_finished(cluster, study.name)


def variant(cluster, name, original=BASE, **training):
    """Return a variant, which the simulation's observer lets all sites train."""
    study = replace(original, name=name, training=Training(**training))
    cluster.observer.approvals.update((site, study.digest) for site in SITES)
    return study


@on_virtual_time
async def test_variant_waits_for_approvals_once_a_study_has_reported_a_new_export(tmp_path):
    async with consortium(tmp_path) as cluster:
        await run_original(cluster, 3)
        with (tmp_path / "rows.csv").open("a") as table:
            table.writelines(f"q{n},{n % 7},{n % 5},{int(n % 7 > 3)}\n" for n in range(50))
        longer = replace(BASE, name="longer", rounds=replace(BASE.rounds, last=3))
        await start(cluster, "node0", longer)
        for site in SITES:
            await cluster.until(lambda site=site: view(cluster, site, "longer"))
            await set_approval(cluster, site, "longer", approves=True)
        await until_finished(cluster, "longer")

        await start(cluster, "node0", variant(cluster, "again"))
        await cluster.run(15)
        assert not view(cluster, "node1", "again").variant_sites

        await approve_variants(cluster, 1, longer)
        await until_finished(cluster, "again")
        assert "node1" in view(cluster, "node1", "again").variant_sites


@on_virtual_time
async def test_proposal_stays_at_its_node_through_a_crash_until_the_site_approves(tmp_path):
    async with consortium(tmp_path) as cluster:
        await propose(cluster, "node0", BASE)
        cluster.kill("node0")
        cluster.start("node0")
        await cluster.run(15)
        proposed = details(cluster, "node0", "base")
        assert proposed.view.proposal == "pending"
        assert view(cluster, "node1", "base") is None

        with pytest.raises(OperatorError, match="sudo"):
            await submit_request(cluster, "node0", SetApproval(study="base", digest=BASE.digest, approves=True))
        await set_approval(cluster, "node0", "base", approves=False)
        assert view(cluster, "node0", "base").proposal == "refused"

        await set_approval(cluster, "node0", "base", approves=True)
        await cluster.until(lambda: view(cluster, "node1", "base"))
        assert details(cluster, "node1", "base").columns == proposed.columns
        await submit_request(cluster, "node0", SetStudyState(study="base", to="delete"))
        assert cluster["node0"].studies() == []

        await propose(cluster, "node0", BASE)  # the replay of the earlier start must not remove it
        cluster.kill("node0")
        cluster.start("node0")
        await cluster.run(15)
        assert view(cluster, "node0", "base").proposal == "pending"

        await start(cluster, "node1", replace(BASE, description="another"))
        await cluster.until(lambda: view(cluster, "node0", "base@proposed"))
        assert view(cluster, "node0", "base@proposed").proposal == "failed"


@on_virtual_time
async def test_approval_covers_only_its_number_of_variants_from_the_same_proposer(tmp_path):
    async with consortium(tmp_path) as cluster:
        await run_original(cluster, count=1)
        await start(cluster, "node1", replace(BASE, name="foreign"))
        await start(cluster, "node0", replace(BASE, name="single-rows", training=Training(batch_size=1)))
        await propose(cluster, "node0", variant(cluster, "one", learning_rate=0.01))
        await propose(cluster, "node0", variant(cluster, "two", epochs=2))
        await until_finished(cluster, "one")

        evidence = await read_evidence(cluster, "node2", "one")
        lines = verify(tmp_path, json.loads(evidence))
        assert sum(BASE.digest in line for line in lines) == len(SITES)

        await submit_request(cluster, "node0", SetStudyState(study="one", to="delete"))
        await cluster.run(10)
        assert view(cluster, "node0", "two").proposal == "pending"
        for name in ("foreign", "single-rows"):
            assert len(view(cluster, "node2", name).undecided) == 3
        assert "training.batch_size" in details(cluster, "node2", "single-rows").variant_error

        # A user without root can raise the count in the log, but not in the file.
        await submit_request(cluster, "node0", SetApproval(study="base", digest=BASE.digest, approves=True, variants=9))
        await cluster.run(10)
        assert view(cluster, "node0", "two").proposal == "pending"

        await approve_variants(cluster, count=2)
        await until_finished(cluster, "two")
        restored = Studies.decode(cluster["node3"]._core.studies.encode())
        assert restored.by_name["base"].terms_of("node1").variants_used == 2
        assert restored.by_name["two"].is_variant


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_variant_never_sums_without_a_site_that_is_down_or_has_withdrawn(tmp_path, exchange):
    original = replace(BASE, rounds=replace(BASE.rounds, last=4), privacy=Privacy(exchange=exchange, sites=SITES))
    async with consortium(tmp_path) as cluster:
        await run_original(cluster, count=3, study=original)
        await propose(cluster, "node0", variant(cluster, "one", original))
        await cluster.until(lambda: trained(cluster, "one"))
        cluster.kill("node3")
        await cluster.run(70)
        assert view(cluster, "node0", "one").state != "finished"

        approvals(cluster, "node3").remove_variants("base")
        cluster.start("node3")
        await cluster.until(lambda: details(cluster, "node0", "one").refused_by == ["node3"])
        for site in SITES[:3]:
            await set_approval(cluster, site, "one", approves=True)
        await cluster.run(50)
        assert view(cluster, "node0", "one").command == "p2pfl-node study stop one"

        await set_approval(cluster, "node3", "one", approves=True)
        await until_finished(cluster, "one")
        assert {model.updates for model in trained(cluster, "one")} == {4}


@pytest.mark.release
@on_virtual_time
async def test_site_that_missed_a_round_of_the_original_approves_no_variant(tmp_path):
    async with consortium(tmp_path) as cluster:
        await start(cluster, "node0", BASE)
        await approve_variants(cluster, count=2, sites=["node3"])
        await cluster.stop("node3")
        await approve_variants(cluster, count=2, sites=SITES[:3])
        await until_finished(cluster, "base")

        cluster.start("node3")
        study = replace(BASE, name="one")
        cluster.observer.approvals.add(("node0", study.digest))
        await propose(cluster, "node0", study)
        await cluster.run(30)
        assert view(cluster, "node3", "one").undecided == ["node3"]

        original = Original(study="base", digest=BASE.digest)
        claim = SetApproval(study="one", digest=study.digest, approves=True, variant_of=original)
        with pytest.raises(OperatorError):
            await submit_request(cluster, "node3", claim)


@pytest.mark.release
@on_virtual_time
async def test_variant_waits_until_its_original_has_finished(tmp_path):
    async with consortium(tmp_path) as cluster:
        await start(cluster, "node0", BASE)
        await submit_request(cluster, "node0", SetStudyState(study="base", to="pause"))
        await approve_variants(cluster, count=2)
        await propose(cluster, "node0", variant(cluster, "proposed"))
        await start(cluster, "node0", variant(cluster, "started"))
        await cluster.run(10)
        assert view(cluster, "node0", "proposed").proposal == "queued"
        assert view(cluster, "node0", "started").undecided == list(SITES[1:])

        await set_approval(cluster, "node3", "base", approves=False)
        await cluster.until(lambda: view(cluster, "node0", "proposed").proposal == "pending")
        assert "node3" in view(cluster, "node0", "proposed").cause
        await approve_variants(cluster, count=2, sites=["node3"])

        await submit_request(cluster, "node0", SetStudyState(study="base", to="resume"))
        await until_finished(cluster, "proposed")
        await until_finished(cluster, "started")


@pytest.mark.release
@on_virtual_time
async def test_restore_does_not_start_a_deleted_proposal(tmp_path):
    async with consortium(tmp_path) as cluster:
        await start(cluster, "node0", BASE)
        await submit_request(cluster, "node0", SetStudyState(study="base", to="pause"))
        await approve_variants(cluster, count=1)
        await propose(cluster, "node0", variant(cluster, "one"))
        backup = cluster.copy("node0")
        cluster["node0"].remove_proposal("one")
        await submit_request(cluster, "node0", SetStudyState(study="base", to="resume"))
        await until_finished(cluster, "base")

        await restore(cluster, "node0", backup)
        await cluster.run(20)
        assert view(cluster, "node0", "one").proposal == "pending"

        await propose(cluster, "node0", variant(cluster, "one"))
        await until_finished(cluster, "one")


@pytest.mark.release
@on_virtual_time
async def test_variant_needs_the_same_model_behind_initial(tmp_path):
    async with consortium(tmp_path) as cluster:

        async def train_parent(seed):
            await start(cluster, "node0", replace(BASE, name="parent", training=Training(seed=seed)))
            await cluster.run(2)
            for site in SITES[1:]:
                await set_approval(cluster, site, "parent", approves=True)
            await until_finished(cluster, "parent")

        await train_parent(seed=1)
        original = replace(BASE, initial="study:parent")
        await run_original(cluster, count=5, study=original)
        await propose(cluster, "node0", variant(cluster, "one", original, learning_rate=0.002))
        await until_finished(cluster, "one")

        await submit_request(cluster, "node0", SetStudyState(study="parent", to="delete"))
        await train_parent(seed=2)
        await propose(cluster, "node0", variant(cluster, "two", original))
        await cluster.until(lambda: view(cluster, "node0", "two").proposal == "pending")
        await set_approval(cluster, "node0", "two", approves=True)
        await cluster.run(10)
        assert view(cluster, "node0", "two").undecided == list(SITES[1:])
