"""The audit script, on evidence files exported by version 0.2 and on logs that the tests write and sign."""

import json
import re
import subprocess
import sys
import tarfile
from base64 import b64decode
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.cluster.pki.authority import NODE_LIFETIME, Authority
from appliance.cluster.raft.membership import Membership
from appliance.evidence.check import RootOfTrust, VerificationError, check
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.guarantee import AS_REPORTED, IF_SCRIPT_COMPLIES
from appliance.protocol.operator_requests import (
    SetApproval,
    SetStudyState,
)
from appliance.protocol.settings import BUILT_IN_TRAINING_TASKS, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from tests.archives import DATA_FILTER
from tests.compatibility.releases.stored import HERE
from tests.memberships import make_membership
from tests.unit.evidence.builder import (
    FIVE_NODES,
    FOUR_NODES,
    NOW,
    STUDY,
    EvidenceBuilder,
    digest,
    pack,
    to_base64,
    unpack,
)

pytestmark = pytest.mark.slow

SCRIPT = Path(check.__code__.co_filename)


@pytest.fixture
def log(tmp_path: Path) -> EvidenceBuilder:
    return EvidenceBuilder(tmp_path)


def run(*args: object, script: Path = SCRIPT) -> "subprocess.CompletedProcess[str]":
    return subprocess.run([sys.executable, script, *map(str, args)], capture_output=True, text=True, check=False)


# --- root of trust and voter history ----------------------------------------------------------------------------------


def test_every_report_line_is_marked_verified_or_assumed(log: EvidenceBuilder) -> None:
    log.ready().change(make_membership(FIVE_NODES))
    lines = log.decide("node4").version().decide("node1", approves=False).verify().splitlines()
    assert {line.split(":")[0] for line in lines} == {"verified", "assumed", "privacy", "participation"}
    assert lines[1:4] == [
        "verified: voters node0, node1, node2, node3; node4 joins at entry 6",
        "verified: approved by: node0, node2, node3, node4",
        "verified: refused by: node1",
    ]


def test_rejects_history_that_does_not_start_with_founders(log: EvidenceBuilder) -> None:
    log.histories.clear()
    log.begin(make_membership(["node3"]))
    with pytest.raises(VerificationError, match=r"starts with node3, .*--founders"):
        log.ready().version().verify()


def test_voters_after_recovery_must_be_in_root_of_trust(log: EvidenceBuilder) -> None:
    log.ready().begin(make_membership(["node2"]))
    assert "voter set (4)" in log.verify(), "the new history has signed nothing for this study yet"
    with pytest.raises(VerificationError, match=r"starts with node2, .*--founders"):
        log.version(term=10**6).verify()
    assert "voter set (1) tolerates 0" in log.verify(["node2"])


def test_rejects_old_history_continuing_after_recovery(log: EvidenceBuilder) -> None:
    log.ready().begin(make_membership(["node2"]))
    log.version().voters = make_membership(FOUR_NODES)
    log.version().steps[-1]["history"] = 0
    with pytest.raises(VerificationError, match="out of order"):
        log.verify(["node2"])


@pytest.mark.parametrize(
    ("reason", "voters", "options"),
    [
        ("only 1 of 4 signatures", make_membership(FOUR_NODES[1:]), {"by": ["node3"]}),
        ("only 2 of 4 signatures", make_membership(FIVE_NODES), {"by": ["node2", "node3", "node4"]}),
        (r"not .*valid membership", make_membership(["node3"]), {}),
        (r"not .*valid membership", make_membership(FIVE_NODES[1:]), {}),
        (r"not .*valid membership", make_membership(FOUR_NODES, bft_mode=False), {}),
        (r"not .*valid membership", make_membership(FOUR_NODES), {}),
        ("not of kind members", make_membership(FIVE_NODES), {"kind": "data"}),
        ("was modified", make_membership(FIVE_NODES), {"stated": 1}),
    ],
)
def test_rejects_invalid_membership_change(log: EvidenceBuilder, reason: str, voters: Membership, options: Any) -> None:
    log.ready().change(voters, **options)
    with pytest.raises(VerificationError, match=reason):
        log.verify()


def test_rejects_membership_change_replayed_or_signed_by_former_voters(log: EvidenceBuilder) -> None:
    log.ready().change(make_membership(FOUR_NODES[:3]))
    log.change(make_membership(FOUR_NODES))
    changes = log.histories[0]["changes"]
    changes.append(changes[0])
    with pytest.raises(VerificationError, match="out of order"):
        log.verify()
    changes.pop()
    log.voters = make_membership(FOUR_NODES[:3])
    log.change(make_membership(FIVE_NODES))
    with pytest.raises(VerificationError, match=r"voter set .*not in effect"):
        log.verify()


def test_majority_quorum_requires_allow_majority(tmp_path: Path) -> None:
    log = EvidenceBuilder(tmp_path, FIVE_NODES, bft_mode=False).ready().version(by=FIVE_NODES[:3])
    with pytest.raises(VerificationError, match=r"only 3 of 5 .* --allow-majority"):
        log.verify()
    assert re.search(r"assumed: .*before BFT mode", log.verify(allow_majority=True))
    assert check(log.write(), tmp_path / "ca.pem", [])
    log.change(make_membership(FIVE_NODES))
    assert re.search(r"BFT mode .*entry 8", log.verify(allow_majority=True))
    with pytest.raises(VerificationError, match="only 3 of 5"):
        log.version(by=FIVE_NODES[:3]).verify(allow_majority=True)


def test_entry_that_enables_bft_needs_bft_quorum(tmp_path: Path) -> None:
    log = EvidenceBuilder(tmp_path, FIVE_NODES, bft_mode=False).ready()
    log.change(make_membership(FIVE_NODES), by=FIVE_NODES[:3])
    with pytest.raises(VerificationError, match="only 3 of 5"):
        log.verify(allow_majority=True)


# --- keys -------------------------------------------------------------------------------------------------------------


def test_certificate_needs_more_than_f_unrevoked_signers(log: EvidenceBuilder) -> None:
    log.ready().version(by=FOUR_NODES[1:])
    assert re.search(r"assumed: no key .*revoked", log.verify())
    assert re.search(r"assumed: node3 .*requests", log.verify(revoked=log.revoked("node3")))
    with pytest.raises(VerificationError, match=r"node2, node3 .*revoked"):
        log.verify(revoked=log.revoked("node2", "node3"))


def test_rejects_crl_from_other_ca(log: EvidenceBuilder) -> None:
    log.ready().authority = Authority.create("c", now=NOW)
    with pytest.raises(VerificationError, match=r"revoked\.pem is not signed"):
        log.verify(revoked=log.revoked())


def test_rejects_expired_keys_but_tolerates_one_wrong_timestamp(log: EvidenceBuilder) -> None:
    log.ready().now = NOW + NODE_LIFETIME + timedelta(days=1)
    with pytest.raises(VerificationError, match="had expired"):
        log.version().verify()
    log.now = NOW
    assert "verified: versions 0 to 2" in log.version().verify()


# --- consistency of versions with the study ---------------------------------------------------------------------------

FORGERIES: dict[str, Callable[[EvidenceBuilder], EvidenceBuilder]] = {
    "belongs to another study$": lambda log: log.ready().version(study="other"),
    "another study of this name": lambda log: log.ready().version(study_digest=digest(9)),
    "task or initial model(?#task)": lambda log: log.ready().version(task="other"),
    "task or initial model(?#classes)": lambda log: log.ready().version(classes=3),
    "task or initial model(?#model)": lambda log: log.start().version(digest=digest(9)),
    "start of the study is missing before version 0": lambda log: log.version().start(),
    "missing before it, or duplicated(?#decision)": lambda log: log.decide(*FOUR_NODES),
    "missing before it, or duplicated(?#start)": lambda log: log.ready().start(),
    "not aggregated as": lambda log: log.ready().version(roster=bytes(32)),
    "approval of node3 is missing": lambda log: log.start().decide("node1", "node2").version().version(),
    "approval of node1 is missing": lambda log: log.ready().decide("node1", approves=False).version().version(),
    "more updates than": lambda log: log.start().version().version(members=9),
    "not of kind data": lambda log: log.ready().version(kind="leads"),
    "was modified": lambda log: log.ready().version(stated=99),
    "does not follow": lambda log: log.ready().version(base=digest(9)),
    "versions before the first evaluation": lambda log: log.start().version(is_tally=True, base=digest(0)),
}


@pytest.mark.parametrize("reason", FORGERIES)
def test_rejects_signed_entries_inconsistent_with_study(log: EvidenceBuilder, reason: str) -> None:
    with pytest.raises(VerificationError, match=reason):
        FORGERIES[reason](log).verify()


def test_rejects_round_without_an_approval_if_a_site_is_demoted_before_its_commit(tmp_path: Path) -> None:
    study = Study(name="loans", privacy=Privacy("sealed", sites=tuple(FOUR_NODES)))
    log = EvidenceBuilder(tmp_path, FIVE_NODES, study)
    log.start().decide("node1", "node2", "node3")
    log.decide("node1", approves=False).version()
    log.change(log.voters.with_demoted("node3"))
    log.version(members=4, updates=4)

    with pytest.raises(VerificationError, match="approval of node1"):
        log.verify()


@pytest.mark.parametrize("name", [*BUILT_IN_TRAINING_TASKS, "script", "statistics"])
@pytest.mark.parametrize("pin", [{}, {"code": "sha256:" + "0" * 64}, {"bundle": "sha256:" + "0" * 64}])
def test_epsilon_is_unqualified_only_for_a_built_in_task(tmp_path, name, pin):
    study = Study(name="loans", task=TaskSettings(name, **pin), privacy=Privacy("sealed", epsilon=1.0))
    output = verify_with_fingerprint(tmp_path, study, f"{name} 1 (3f1c0b9a7d42)")
    assert (AS_REPORTED not in output) == study.task.is_built_in


@pytest.mark.parametrize("initial", [None, "study:earlier"])
def test_private_script_has_its_own_qualification_which_omits_an_initial_model(tmp_path, initial):
    task = TaskSettings("script", bundle="sha256:" + "0" * 64)
    study = Study(name="loans", initial=initial, task=task, privacy=Privacy("sealed", epsilon=1.0, mechanism="dp-sgd"))
    output = verify_with_fingerprint(tmp_path, study, "script")
    assert f"epsilon spent: 1, {IF_SCRIPT_COMPLIES}" in output
    assert ("omits the initial model" in output) == bool(initial)


def verify_with_fingerprint(folder, study, fingerprint):
    log = EvidenceBuilder(folder, study=study)
    log.fingerprint = fingerprint
    return log.ready().version(epsilon=1.0).verify()


@pytest.mark.parametrize("fingerprint", ["", "ann", "own 1 (3f1c0b9a7d42)"])
def test_epsilon_is_qualified_if_another_program_made_the_initial_model(tmp_path, fingerprint):
    study = Study(name="loans", privacy=Privacy("sealed", epsilon=1.0))
    assert AS_REPORTED in verify_with_fingerprint(tmp_path, study, fingerprint)


def test_epsilon_is_qualified_if_the_study_has_an_initial_model(tmp_path):
    study = Study(name="loans", initial="study:earlier", privacy=Privacy("sealed", epsilon=1.0))
    assert AS_REPORTED in verify_with_fingerprint(tmp_path, study, "ann 1 (3f1c0b9a7d42)")


@pytest.mark.parametrize("spent", [0.0, 8.0])
def test_rejects_version_with_epsilon_outside_privacy_budget(tmp_path: Path, spent: float) -> None:
    private = Study(name="loans", privacy=Privacy("sealed", epsilon=1.0))
    assert "epsilon spent: 1" in EvidenceBuilder(tmp_path, study=private).ready().version(epsilon=1.0).verify()
    with pytest.raises(VerificationError, match="budget of epsilon 1,"):
        EvidenceBuilder(tmp_path, study=private).ready().version(epsilon=spent).verify()


def test_rejects_approval_moved_or_replayed_after_refusal(log: EvidenceBuilder) -> None:
    approval = log.start().decide("node1", "node2").request("node3", SetApproval("loans", STUDY.digest, approves=True))
    log.version().decide("node3", approves=False).steps.append(log.commit(approval, "data"))
    with pytest.raises(VerificationError, match=r"approval of node3 .*missing"):
        log.version().version().verify()
    log.steps[-3] = log.steps.pop(3)
    with pytest.raises(VerificationError, match="out of order"):
        log.verify()


def test_withheld_refusal_is_undetected_but_counted_as_omitted_entry(log: EvidenceBuilder) -> None:
    assert "omits 0 entries" in log.ready().verify()
    log.decide("node1", approves=False).steps.pop()
    assumed = log.version().verify().splitlines()[-1]
    assert assumed.startswith("assumed: no refusal")
    assert re.search(r"entry 7, .*omits 1 entries", assumed)


def test_versions_that_0_2_trimmed_are_reported_as_missing(log: EvidenceBuilder) -> None:
    log.ready().version().version().version().version().version()
    del log.steps[5:7]  # version 0 stays, as it did if it shared its certificate with an approval
    files, root = (log.write(), log.folder / "ca.pem", []), RootOfTrust([FOUR_NODES])
    report = "\n".join(check(*files, retained=3, root=root))
    assert re.search(r"verified: versions 3 to 5.*\nMISSING: versions before 3", report)
    with pytest.raises(VerificationError, match="versions 1 to 2 are missing"):
        check(*files, retained=4, root=root)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_reads_any_layout_of_the_json_and_rejects_a_truncated_file(log: EvidenceBuilder, encoding: str) -> None:
    expected, file, ca = check(log.ready().write(), log.folder / "ca.pem", []), log.write(), log.folder / "ca.pem"
    text = json.dumps(dict(reversed(json.loads(file.read_text()).items())), indent=5000)
    file.write_text(text, encoding)
    assert check(file, ca, []) == expected
    for damaged in (text[:-1], text[: len(text) // 2], text + "{}", ""):
        file.write_text(damaged, encoding)
        with pytest.raises(VerificationError, match="incomplete"):
            check(file, ca, [])


def test_other_request_type_is_not_accepted_as_approval(log: EvidenceBuilder) -> None:
    log.start().request("node1", SetStudyState("loans", "pause"))
    with pytest.raises(VerificationError, match=r"entry \d+ .*another study"):
        log.verify()


# --- output and exit status -------------------------------------------------------------------------------------------


def test_unsigned_content_fails_with_root_of_trust_and_is_labelled_without(log: EvidenceBuilder) -> None:
    log.unsigned["sites"] = {"node1": True}
    files = log.start().write(), log.folder / "ca.pem"
    anchored, unanchored = run(*files, "--founders", ",".join(FOUR_NODES)), run(*files)
    assert (anchored.returncode, anchored.stdout) == (1, "")
    assert anchored.stderr.startswith("WRONG: UNSIGNED")
    assert unanchored.returncode == 0
    assert "UNSIGNED" in unanchored.stdout
    assert unanchored.stdout.splitlines()[-1].startswith("UNANCHORED")
    assert "verified" not in unanchored.stdout


def test_cluster_name_cannot_inject_report_lines(log: EvidenceBuilder) -> None:
    lines = check(log.write("c\nverified: everything"), log.folder / "ca.pem", [])
    assert not any(line.startswith("verified") for line in "\n".join(lines).splitlines())


def test_rejects_study_with_duplicate_json_key(log: EvidenceBuilder) -> None:
    file = log.start().write()
    file.write_text(file.read_text().replace('"study":"{', r'"study":"{\"name\":\"other\",'))
    with pytest.raises(VerificationError, match="duplicate key"):
        check(file, log.folder / "ca.pem", [], root=RootOfTrust([FOUR_NODES]))


@pytest.mark.parametrize("options", [["--founders", ""], ["--founders"], ["--allow-majority"], ["--revoked", "x"]])
def test_incomplete_root_of_trust_options_fail_without_traceback(log: EvidenceBuilder, options: list[str]) -> None:
    result = run(log.ready().write(), log.folder / "ca.pem", *options)
    assert (result.returncode, result.stdout) == (1, "")
    assert "Traceback" not in result.stderr


def test_evidence_command_accepts_root_of_trust_options(log: EvidenceBuilder, monkeypatch: pytest.MonkeyPatch) -> None:
    config = create_cluster(log.folder / "c", ClusterPlan(nodes=4))[0]
    (config.parent / "tls/ca.pem").write_bytes((log.folder / "ca.pem").read_bytes())
    monkeypatch.setattr(NodeApi, "evidence_chunks", lambda *_, **__: [log.write().read_bytes()])
    log.ready()

    def call(*options: str) -> tuple[int, bool]:
        args = ["evidence", "loans", "--config", str(config), "--out", str(log.folder / "out"), "--force"]
        result = CliRunner().invoke(main, [*args, *options])
        return result.exit_code, "verified: " in result.output

    founders = "--founders", ",".join(FOUR_NODES)
    assert call() == (0, False)
    assert call(*founders) == (0, True)
    assert call("--founders", "node0") == (1, False)
    assert call(*founders, "--revoked", str(log.revoked(*FOUR_NODES)[0])) == (1, False)
    assert call("--allow-majority") == (2, False)


# --- files exported by a release --------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The evidence files exported by version 0.2, and their CA."""
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(HERE / "b8d34436.tar.xz") as archive:
        wanted = (each for each in archive if each.name.startswith(("clean/exported/", "clean/ca/")))
        archive.extractall(folder, wanted, **DATA_FILTER)
    return folder / "clean"


@pytest.mark.parametrize("study", ["digits", "exam", "loans-on", "own"])
def test_verifies_files_exported_by_version_0_2(released: Path, study: str) -> None:
    files = released / f"exported/{study}-evidence.json", released / "ca/ca.pem"
    assert check(*files, [])[-1].startswith("UNANCHORED")
    result = run(*files, "--founders", ",".join(FOUR_NODES), "--revoked", released / "ca/revoked.pem")
    assert result.returncode == 0
    assert "verified: versions 0 to " in result.stdout


def encodings(value: object) -> Iterator[tuple[Any, Callable[[Any], object]]]:
    """Yield the decoded content of a string or bytes, with a function that re-encodes it."""
    if isinstance(value, str) and value.startswith("{"):
        yield json.loads(value), lambda inner: msgspec.json.encode(inner).decode()
    elif isinstance(value, str) and len(value) > 60 and not value.startswith("sha256:"):
        yield b64decode(value), lambda inner: to_base64(inner or b"")
    elif isinstance(value, bytes) and len(value) > 32:
        try:
            yield unpack(value), pack
        except (msgspec.DecodeError, UnicodeDecodeError):
            return


def mutations(value: Any, random: Random, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield copies in which one field, at any depth of any encoding, is changed, retyped, removed or repeated."""
    yield f"{path} retyped", 0 if value is None else None
    if isinstance(value, dict):
        for key, each in value.items():
            yield f"{path}/{key} removed", {other: value[other] for other in value if other != key}
            for location, changed in mutations(each, random, f"{path}/{key}"):
                yield location, {**value, key: changed}
    elif isinstance(value, list):
        for index, each in enumerate(value):
            yield f"{path}/{index} removed", value[:index] + value[index + 1 :]
            yield f"{path}/{index} repeated", value[: index + 1] + value[index:]
            for location, changed in mutations(each, random, f"{path}/{index}"):
                yield location, [*value[:index], changed, *value[index + 1 :]]
    elif isinstance(value, bool):
        yield f"{path} changed", not value
    elif isinstance(value, int | float):
        yield f"{path} changed", value + random.choice([-1, 1, 1000])
    elif value:
        index = random.randrange(len(value))
        if isinstance(value, bytes):
            yield (
                f"{path} changed",
                value[:index] + bytes([value[index] ^ 1 << random.randrange(8)]) + value[index + 1 :],
            )
        else:
            yield (
                f"{path} changed",
                value[:index] + random.choice("abc012".replace(value[index], "")) + value[index + 1 :],
            )
        for inner, encode in encodings(value):
            yield from ((location, encode(changed)) for location, changed in mutations(inner, random, path + ":"))


def test_mutating_any_field_is_rejected_or_leaves_report_unchanged(released: Path, tmp_path: Path) -> None:
    original, file = json.loads((released / "exported/exam-evidence.json").read_text()), tmp_path / "evidence.json"

    def verdict(evidence: object) -> list[str] | None:
        file.write_text(json.dumps(evidence))
        try:
            return check(file, released / "ca/ca.pem", [], root=RootOfTrust([FOUR_NODES]))
        except VerificationError:
            return None

    expected = verdict(original)
    assert expected is not None
    verdicts = {location: verdict(changed) for location, changed in mutations(original, Random(42))}
    assert any("/content:/change/study/privacy/epsilon" in location for location in verdicts), (
        "innermost field is mutated"
    )
    differing = {location for location, report in verdicts.items() if report not in (None, expected)}
    # A prefix of a genuine history is genuine too. The output states where it ends.
    assert differing == {f"/steps/{len(original['steps']) - 1} removed", "/histories/0/changes/1 removed"}
