"""The audit script, on the signed logs of amended studies."""

from collections.abc import Callable
from pathlib import Path
from random import Random

import msgspec
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.evidence.check import VerificationError, is_allowed_change
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.amendment_rules import find_change_error
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import (
    AmendStudy,
    CommittedChange,
    SetAmendment,
    SetApproval,
    SetStudyState,
    StartStudy,
)
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Amends, InitialModel, Study
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.unit.evidence.builder import FIVE_NODES, FOUR_NODES, NOW, EvidenceBuilder, digest

pytestmark = pytest.mark.slow

SCRIPT = TaskSettings(name="script", bundle=digest(100), options={"script": "train.py", "arguments": ["--lr", "1"]})
FIRST = Study(name="scans", task=SCRIPT, rounds=Rounds(last=3), privacy=Privacy("sealed", sites=tuple(FOUR_NODES)))
INITIAL = InitialModel(digest(0), "task")


def amended(study: Study, revision: int = 0, **changes: object) -> Study:
    amends = Amends(revision=revision or study.revision + 1, first=study.first_digest, previous=study.digest)
    return replace(study, **{"amends": amends, **changes})


def with_sites(study: Study, sites: list[str], revision: int = 0) -> Study:
    return amended(study, revision, privacy=replace(study.privacy, sites=tuple(sites)))


LONGER = amended(FIRST, rounds=Rounds(last=9))
CORRECTED = amended(FIRST, task=replace(SCRIPT, bundle=digest(101)))
LARGER = with_sites(FIRST, FIVE_NODES)


class AmendedLog(EvidenceBuilder):
    """The log of a study with four of five members as its sites, which has trained one round."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, founders=FIVE_NODES, study=FIRST)
        self.start().decide(*FOUR_NODES[1:]).version(study_digest=FIRST.digest).train(FIRST)

    def propose(self, study: Study, by: str = "node0", initial: InitialModel = INITIAL) -> "AmendedLog":
        self.amendments.append(study)
        self.request(by, AmendStudy(study, initial))
        return self

    def approve(self, study: Study, *sites: str, approves: bool = True) -> "AmendedLog":
        for site in sites or study.privacy.sites[1:]:
            self.request(site, SetApproval(study.name, study.digest, approves))
        return self

    def amend(self, study: Study, initial: InitialModel = INITIAL) -> "AmendedLog":
        return self.propose(study, initial=initial).approve(study)

    def withdraw(self, study: Study, by: str = "node0") -> "AmendedLog":
        self.request(by, SetAmendment(study.name, study.digest, "withdraw"))
        return self

    def train(self, study: Study, **fields: object) -> "AmendedLog":
        sites = len(study.privacy.sites)
        updates = sites - len(fields.get("absent", ()))
        self.version(study_digest=study.digest, members=sites, updates=updates, **fields)
        return self

    def finish(self, study: Study) -> "AmendedLog":
        self.versions -= 1
        return self.train(study, is_tally=True, base=digest(self.versions))

    def lines(self, prefix: str) -> list[str]:
        return [line for line in self.verify().replace("verified: ", "").splitlines() if line.startswith(prefix)]


@pytest.fixture
def log(tmp_path: Path) -> AmendedLog:
    return AmendedLog(tmp_path)


def test_report_lists_each_revision_with_its_versions(log: AmendedLog) -> None:
    log.amend(CORRECTED, replace(INITIAL, task="new")).train(FIRST)
    log.train(CORRECTED, task="new").train(CORRECTED, task="new").withdraw(CORRECTED).train(FIRST)

    first, second, restored = log.lines("revision")
    assert FIRST.digest in first
    assert first.endswith("versions 0 to 2")
    assert CORRECTED.digest in second
    assert second.endswith("versions 3 to 4")
    assert restored.startswith(f"revision 3: {FIRST.digest}")
    assert restored.endswith("versions 5 to 5")


def test_study_without_amendments_has_no_line_about_revisions(log: AmendedLog) -> None:
    assert log.lines("revision") == []


def test_participation_counts_only_the_rounds_of_a_sites_revisions(log: AmendedLog) -> None:
    swapped = with_sites(FIRST, ["node0", "node1", "node2", "node4"])
    log.amend(swapped).train(swapped).train(swapped, absent={"node4": "down"})

    *_, removed, added = log.lines("participation")
    assert "node3 trained in 1 of 1 round" in removed
    assert "node4 trained in 1 of 2 rounds" in added


def test_replaced_and_withdrawn_amendments_are_reported_without_effect(log: AmendedLog) -> None:
    log.propose(LONGER).propose(LARGER).approve(LONGER, "node1").withdraw(LARGER).train(FIRST).propose(CORRECTED)

    assert len(log.lines("revision")) == 1
    assert len(log.lines("without effect: a proposal")) == 2
    assert len(log.lines("without a version")) == 1


def test_extension_continues_after_the_final_evaluation(log: AmendedLog) -> None:
    log.finish(FIRST).amend(LONGER).train(LONGER).finish(LONGER)
    assert log.lines("versions 0 to 2")


def test_site_that_refuses_an_amendment_may_be_absent(log: AmendedLog) -> None:
    log.propose(LONGER).approve(LONGER, "node1", "node2").approve(LONGER, "node3", approves=False)
    log.train(LONGER, absent={"node3": "approval"})
    (refusal,) = log.lines("refused by: node3")
    assert "revision 2" in refusal


def test_amendment_needs_its_settings_in_the_file(log: AmendedLog) -> None:
    log.amend(LONGER).train(LONGER)
    log.amendments = [replace(LONGER, description="other")]
    with pytest.raises(VerificationError, match="lacks the settings"):
        log.verify()


def test_amendment_needs_its_authors_signature(log: AmendedLog) -> None:
    log.keys["node0"], key = log.keys["node1"], log.keys["node0"]
    log.propose(LONGER)
    log.keys["node0"] = key
    with pytest.raises(VerificationError, match="signature of node0"):
        log.verify()


def refusing(log: AmendedLog, study: Study) -> AmendedLog:
    return log.approve(study, "node3", approves=False)


OTHER_RUN = replace(LONGER, amends=replace(LONGER.amends, first=digest(7)))
FORGERIES: dict[str, Callable[[AmendedLog], object]] = {
    "another study of this name": lambda log: log.train(LONGER),
    "signed amendment is missing": lambda log: log.propose(LARGER).train(LONGER),
    "belongs to another study$": lambda log: log.propose(OTHER_RUN),
    "decision of node3 on revision 2": lambda log: log.propose(LONGER).approve(LONGER, "node1", "node2").train(LONGER),
    "decision of node4 on revision 2": lambda log: log.propose(LARGER).approve(LARGER, *FOUR_NODES).train(LARGER),
    "approval of node3(?#refused)": lambda log: refusing(log.amend(LONGER), LONGER).train(FIRST).train(LONGER),
    "approval of node3(?#left)": lambda log: refusing(log.amend(LONGER), FIRST).train(FIRST).train(LONGER),
    "approval of node3(?#left, and withdrawn)": lambda log: (
        refusing(log.amend(LONGER).train(LONGER), LONGER).withdraw(LONGER).train(FIRST)
    ),
    "not in force(?#earlier)": lambda log: log.amend(LONGER).train(LONGER).train(FIRST),
    "not in force(?#replaced)": lambda log: log.amend(LONGER).propose(LARGER).train(LONGER),
    "not in force(?#withdrawn)": lambda log: log.amend(LONGER).withdraw(LONGER).train(LONGER),
    "not in force(?#fork)": lambda log: log.amend(LONGER).train(LONGER).propose(LARGER),
    "no amendment may change": lambda log: log.propose(amended(FIRST, privacy=replace(FIRST.privacy, colluding=2))),
    "another model": lambda log: log.propose(LONGER, initial=replace(INITIAL, classes=3)),
    "task or initial model": lambda log: log.amend(CORRECTED, replace(INITIAL, task="new")).train(CORRECTED),
    "node4 is not a site(?#proposal)": lambda log: log.propose(LARGER, by="node4"),
    "node4 is not a site(?#withdrawal)": lambda log: log.propose(LONGER).withdraw(LONGER, by="node4"),
    "is no amendment": lambda log: log.withdraw(FIRST),
    "follows the final evaluation": lambda log: log.finish(FIRST).propose(LONGER).train(FIRST),
    "out of order": lambda log: log.amend(LONGER).train(LONGER).propose(amended(LONGER, revision=2)),
}


@pytest.mark.parametrize("reason", FORGERIES)
def test_forged_run_is_rejected(log: AmendedLog, reason: str) -> None:
    FORGERIES[reason](log)
    with pytest.raises(VerificationError, match=reason):
        log.verify()


def test_script_allows_the_same_changes_as_the_state_machine() -> None:
    tasks = [
        SCRIPT,
        replace(SCRIPT, bundle=digest(101), packages={"timm": "1"}, requirements={"numpy": ""}),
        replace(SCRIPT, options={"script": "other.py"}),
        replace(SCRIPT, options={**SCRIPT.options, "local": True}),
        replace(SCRIPT, options={**SCRIPT.options, "local": 1}),
        replace(SCRIPT, bundle=UNSET),
        replace(SCRIPT, data="other"),
        replace(SCRIPT, name="flower"),
        TaskSettings(),
        TaskSettings(packages={"timm": "1"}),
        TaskSettings(kind="analysis"),
    ]
    rounds = [Rounds(last=0), Rounds(last=9), Rounds(patience=2), Rounds(validation_only=("node3",))]
    privacy = [Privacy("sealed"), Privacy("sealed", sites=tuple(FOUR_NODES[:3])), replace(FIRST.privacy, epsilon=1.0)]
    studies = [replace(FIRST, task=task) for task in tasks]
    studies += [replace(FIRST, rounds=value, privacy=other) for value in rounds for other in (FIRST.privacy, *privacy)]
    studies += [replace(FIRST, description="other"), replace(FIRST, initial="study:other"), replace(FIRST, trial=True)]

    for before in studies:
        for other in studies:
            for reset in ((), ("optimizer",)):
                after = replace(other, amends=Amends(2, before.digest, before.digest, reset))
                verdict = is_allowed_change(*msgspec.json.decode(msgspec.json.encode([before, after])))
                assert verdict == (not find_change_error(before, after)), (before, after)


class RandomRun:
    """Applies random requests and rounds to the state machine, and writes the entries that an export would have."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.random = Random(seed)
        self.studies = Studies()
        self.studies.protocol = PROTOCOL_VERSION
        first = replace(FIRST, task=TaskSettings(), privacy=replace(FIRST.privacy, trusted_sites=True))
        self.log = EvidenceBuilder(folder, founders=FIVE_NODES, study=first)
        self.submit("node0", StartStudy(first, INITIAL))
        self.state = self.studies.by_name[first.name]
        for site in FOUR_NODES[1:]:
            self.submit(site, SetApproval(first.name, first.digest, approves=True))
        self.train()

    def submit(self, site: str, change) -> None:
        is_amendment = isinstance(change, AmendStudy | SetAmendment)
        if is_amendment and self.studies.find_amendment_error(site, change):
            return  # nodes do not sign it
        self.studies.apply_change(CommittedChange(self.random.randbytes(16), site, NOW.timestamp(), change))
        if isinstance(change, AmendStudy):
            self.log.amendments.append(change.study)
        if not isinstance(change, SetStudyState):
            self.log.request(site, change)

    def train(self) -> None:
        state = self.state
        head = state.lineage.head
        sites = state.sites(FIVE_NODES)
        absent = {site: "approval" for site in sites if not state.approvals.get(site)}
        if state.state != "open" or len(absent) == len(sites):
            return

        is_final = bool(state.stop_reason)
        version = head.version if is_final else state.lineage.next_version
        model = GlobalModel(
            study=state.study.name,
            version=version,
            round=self.studies.next_round,
            term=1,
            leader="node0",
            digest=digest(version),
            base=head and head.digest,
            members=len(sites),
            updates=len(sites) - len(absent) if head else 0,
            samples=0,
            committed_at=NOW.timestamp(),
            task=INITIAL.task,
            absent=absent,
            is_tally=is_final,
            study_digest=state.digest,
        )
        assert self.studies.apply_model(model)
        self.log.steps.append(self.log.commit(model, "data"))

    def step(self) -> None:
        state = self.state
        name = state.study.name
        choice = self.random.choice
        author = choice(sorted(state.controlling_sites(FIVE_NODES)))
        latest = state.amendment.study if state.amendment else state.study
        match choice(["train", "train", "amend", "approve", "approve", "decide", "request", "steer"]):
            case "train":
                self.train()
            case "amend":
                study = with_sites(state.study, sorted(self.random.sample(FIVE_NODES, 4)), len(state.revisions) + 1)
                rounds = Rounds(last=state.trained_rounds + choice([1, 2]))
                self.submit(author, AmendStudy(replace(study, rounds=rounds), INITIAL))
            case "approve":
                for site in latest.privacy.sites:
                    self.submit(site, SetApproval(name, latest.digest, approves=True))
            case "decide":
                study = choice([latest, state.study])
                self.submit(choice(study.privacy.sites), SetApproval(name, study.digest, choice([True, False])))
            case "request":
                self.submit(author, SetAmendment(name, latest.digest, choice(["apply", "withdraw"])))
            case "steer":
                self.submit(author, SetStudyState(name, choice(["pause", "resume", "resume", "stop"])))


@pytest.mark.parametrize("seed", range(5))
def test_every_run_of_the_state_machine_verifies(tmp_path: Path, seed: int) -> None:
    run = RandomRun(tmp_path, seed)
    for _ in range(100):
        run.step()
    assert len(run.state.revisions) > 1 or run.log.amendments
    run.log.verify()
