"""``p2pfl-node study`` against a fake node, and ``p2pfl-node check`` with a study file."""

import asyncio
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from click.testing import CliRunner, Result

from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest, short_digest
from appliance.config import template
from appliance.config.config import load
from appliance.consent.approvals import APPROVALS_DIR, Approvals
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import SetApproval, SetStudyState
from appliance.protocol.settings import Data, ExchangeName, Privacy, Rounds, StudiesSettings, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.models import EvaluationView, SiteResultView
from appliance.sdk.views.studies import StudyDetails
from appliance.study_setup.study_file import render_study
from appliance.trainer.loading.task_code import code_digest
from tests.ports import free_ports
from tests.unit.node.api.entries import LOANS, details, entry
from tests.unit.node.api.fake import FakeNode, served
from tests.unit.node.api.summaries import summary_of

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The directory of a node that requires the operator's approval for each study."""
    [file] = create_cluster(tmp_path / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
    file.write_text(template.render(msgspec.structs.replace(load(file), studies=StudiesSettings(code=tmp_path))))
    return file.parent


@pytest.fixture
def fake() -> FakeNode:
    """A node whose cluster is training the study ``loans``."""
    node = FakeNode()
    node.details = [details()]
    return node


async def _invoke(folder: Path, fake: FakeNode, *arguments: object, answer: str = "") -> Result:
    async with served(fake, folder / "state"):
        args = [*map(str, arguments), "--config", str(folder / "node.toml")]
        runner = CliRunner(env={"COLUMNS": "80"})
        return await asyncio.to_thread(lambda: runner.invoke(main, args, input=answer))


def _error_message(result: Result) -> str:
    assert result.exit_code == 1, result.output
    assert result.stderr.splitlines()[-1].startswith("Error: ")
    return result.stderr.splitlines()[-1].removeprefix("Error: ")


def _is_approved(folder: Path, study: Study) -> bool:
    try:
        Approvals(folder, "ask").require(study)
    except OperatorError:
        return False
    return True


# --- list and show ----------------------------------------------------------------------------------------------------


async def test_list_shows_state_of_each_study(folder: Path, fake: FakeNode) -> None:
    best = EvaluationView(9, Metrics(0.9, 0.3, 800, auroc=0.96))
    fake.details = [msgspec.structs.replace(details(), view=msgspec.structs.replace(details().view, best=best))]
    result = await _invoke(folder, fake, "study", "list")
    heading, _, line = result.stdout.splitlines()
    assert heading.split() == ["study", "best", "metric", "state"]
    assert line.split(maxsplit=2)[:2] == ["loans", "9"]
    assert "AUROC: 96.0 %" in line
    assert line.rstrip().endswith("trains: round 13; not approved by node2")
    as_json = (await _invoke(folder, fake, "study", "list", "--json")).stdout
    assert msgspec.json.decode(as_json, type=list[StudyDetails]) == fake.details
    fake.details = []
    assert "study start FILE" in (await _invoke(folder, fake, "study", "list")).stdout


@pytest.mark.parametrize(
    ("cause", "is_shown"),
    [
        ("loss has not improved for 8 rounds, by the sites' vote", False),
        ("it has trained 5 rounds", False),
        ("it has evaluated its model", False),
        ("it has trained 5 rounds; its last model could not be evaluated", True),
        ("it has evaluated its model at 3 of 4 sites", True),
        ("an operator at node1 stopped it", True),
    ],
)
async def test_list_gives_the_reason_only_of_an_unplanned_end(folder, fake, cause, is_shown):
    view = msgspec.structs.replace(details().view, state="finished", text=f"finished: {cause}", cause=cause)
    fake.details = [msgspec.structs.replace(details(), view=view)]

    output = (await _invoke(folder, fake, "study", "list")).stdout
    assert "finished" in output
    assert (cause in output) is is_shown


async def test_list_with_an_external_site_shows_the_internal_metric(folder: Path, fake: FakeNode) -> None:
    best = EvaluationView(9, Metrics(0.9, 0.1373, 800))
    view = msgspec.structs.replace(details().view, best=best, watch="loss", better="lower", validation_only=["node1"])
    fake.details = [msgspec.structs.replace(details(), view=view)]
    fake.entries = [entry(9, 0.9, study="loans")]
    groups = {"internal": Metrics(0.9, 0.1332, 400), "external": Metrics(0.9, 0.1414, 400)}
    fake.summaries["loans"] = summary_of(view, groups)

    output = (await _invoke(folder, fake, "study", "list")).stdout
    assert "0.1332" in output
    assert "0.1373" not in output


async def test_list_has_all_studies_if_the_summary_of_one_is_not_available(folder, fake, monkeypatch):
    best = EvaluationView(9, Metrics(0.9, 0.3, 800))
    view = msgspec.structs.replace(details().view, best=best, validation_only=["node1"])
    fake.details = [msgspec.structs.replace(details(), view=view), details(Study("other"))]
    monkeypatch.setattr(NodeApi, "summary", mock.Mock(side_effect=OperatorError("the archive is damaged")))

    result = await _invoke(folder, fake, "study", "list")
    assert result.exit_code == 0, result.output
    assert [line.split()[0] for line in result.stdout.splitlines()[2:]] == ["loans", "other"]
    assert "the archive is damaged" in result.stderr


async def test_show_prints_summary_and_exact_settings(folder: Path, fake: FakeNode) -> None:
    result = await _invoke(folder, fake, "study", "show", "loans")
    output, _, settings = result.stdout.partition("\nAn approval applies to exactly these settings:\n\n")
    text = " ".join(output.split())
    facts = ["by node1", LOANS.description, "[data.loans]", "squares", "Risks", "at most 50", "node2: it"]
    assert sorted(facts, key=text.index) == facts
    assert max(len(line) for line in output.splitlines() if "--config" not in line) <= 80
    assert settings.splitlines()[0] == f"  # {LOANS.digest}"
    assert '  categories = {job = ["clerk"]}\n' in settings
    assert max(map(len, settings.splitlines())) <= 100


@pytest.mark.parametrize("site", ["node0", "node1"])
async def test_show_names_validation_only_sites_and_what_they_share(folder: Path, fake: FakeNode, site: str) -> None:
    rounds = msgspec.structs.replace(LOANS.rounds, validation_only=(site,))
    fake.details = [details(msgspec.structs.replace(LOANS, rounds=rounds, privacy=Privacy("sum")))]
    output = (await _invoke(folder, fake, "study", "show", "loans")).stdout
    assert f"validation only  {site}" in output
    assert ("the trained weights" in output) is (site != "node0")


async def test_show_lists_monotone_constraints_with_their_class(folder: Path, fake: FakeNode) -> None:
    trees = {"monotone": {"debt": "decreasing"}}
    options = {"label": "repaid", "classes": ["no", "yes"], "numbers": ["debt"], "model": "trees", "trees": trees}
    fake.details = [details(msgspec.structs.replace(LOANS, task=TaskSettings("tabular", options=options)))]
    output = (await _invoke(folder, fake, "study", "show", "loans")).stdout
    assert "monotone as debt rises, the probability of repaid = yes never rises" in " ".join(output.split())


async def test_terminal_control_characters_from_other_sites_are_escaped(folder: Path, fake: FakeNode) -> None:
    """Operators approve what they see, so a remote site must not be able to hide text."""
    hidden = "\x1b[2J\x9b1A\u202e harmless"
    study = msgspec.structs.replace(
        LOANS,
        description=f"Which loans?{hidden}\nA second line.",
        task=msgspec.structs.replace(LOANS.task, options={"label": f"repaid{hidden}", f"a{hidden}": 1}),
    )
    fake.details = [details(study)]
    result = await _invoke(folder, fake, "study", "show", "loans")
    assert r"Which loans?\x1b[2J\x9b1A\u202e harmless" in result.stdout
    assert "A second line." in result.stdout
    assert result.stdout.replace("\n", "").isprintable()
    fake.refusal = f"node1 refuses it{hidden}"
    assert _error_message(await _invoke(folder, fake, "study", "pause", "loans")) == (
        r"node1 refuses it\x1b[2J\x9b1A\u202e harmless"
    )


async def test_show_names_dataset_budget_that_excludes_the_study(folder: Path, fake: FakeNode) -> None:
    with (folder / "node.toml").open("a") as config:
        config.write('\n[data.limited]\nsource = "digits"\nepsilon = 1.0\n')
    fake.details = [details(Study("ours", task=TaskSettings("ann", "limited")))]
    output = (await _invoke(folder, fake, "study", "show", "ours")).stdout
    assert "at this site" in output
    assert "[data.limited]" in output


async def test_show_lists_missing_requirements_and_approve_command(folder: Path, fake: FakeNode) -> None:
    (folder.parents[1] / "ours.py").write_text("raise AssertionError('study show must not run task code')")
    task = TaskSettings("ours:make", "digits", code=compute_digest(b"other code"), packages={"torch": "1.0"})
    study_details = details(Study("ours", task=task, privacy=Privacy("sum")))
    sites = {**study_details.view.sites, "node0": study_details.view.sites["node2"]}
    fake.details = [
        msgspec.structs.replace(study_details, view=msgspec.structs.replace(study_details.view, sites=sites))
    ]
    output = "".join((await _invoke(folder, fake, "study", "show", "ours")).stdout.split())
    for line in (
        "data digits, at this site: digits",
        f"task ours:make, code {short_digest(compute_digest(b'other code'))}",
        "rounds until stopped",
        "update within one sum",
        "If this site misses a round",
        f"task.code: the study needs {task.code}, but the code of ours:make here is sha256:",
        "task.packages: the study needs torch 1.0, but here it is 2.",
        "to approve: p2pfl-node study approve ours",
        f"--digest {short_digest(study_details.study.digest)}",
    ):
        assert "".join(line.split()) in output


@pytest.mark.parametrize("exchange", ["sealed", "sum"])
@pytest.mark.parametrize(("trusted", "quorum", "warns"), [(True, None, True), (True, 3, False), (False, 2, False)])
async def test_show_warns_if_two_site_rounds_can_reveal_update(
    folder: Path, fake: FakeNode, exchange: ExchangeName, trusted: bool, quorum: int | None, warns: bool
) -> None:
    study = Study("ours", rounds=Rounds(quorum=quorum), privacy=Privacy(exchange, trusted_sites=trusted))
    fake.details = [details(study)]
    output = " ".join((await _invoke(folder, fake, "study", "show", "ours")).stdout.split())
    assert ("can compute this site's update" in output) == warns


SITE_RESULTS = {
    "node0": SiteResultView(1200, 0.75, Metrics(0.9, 0.3, 300, auroc=0.95), 1.0, limited=False),
    "node1": SiteResultView(400, 0.25, None, 128.0, limited=True),
}


async def test_show_and_model_list_print_site_results_and_mark_limited_site(folder: Path, fake: FakeNode) -> None:
    view = msgspec.structs.replace(details().view, site_results=SITE_RESULTS, site_results_version=7)
    fake.details = [msgspec.structs.replace(details(), view=view)]
    fake.entries = [entry(6, 0.8, study="loans"), entry(7, 0.9, study="loans", sites=SITE_RESULTS)]
    for command in (("study", "show", "loans"), ("model", "list", "--sites")):
        lines = (await _invoke(folder, fake, *command)).stdout.splitlines()
        rows = [line for line in lines if line.split()[:1] == ["7"]]
        assert [" ".join(row.split()) for row in rows] == [
            "7 node0 1200 75.0 % 95.0 % 0.3 300 1",
            "7 node1 * 400 25.0 % - - - 128",
        ]
        assert max(map(len, rows)) <= 80
    assert "node1" in (await _invoke(folder, fake, "model", "list")).stdout


@pytest.mark.parametrize("command", [("study", "refuse", "loans"), ("member", "remove", "node1")])
@pytest.mark.parametrize(
    ("privacy", "warns"),
    [(Privacy("sum"), True), (Privacy("sum", trusted_sites=True), False), (Privacy("sealed"), False)],
)
async def test_refusal_and_removal_warn_of_second_sum_before_their_request(
    folder: Path, fake: FakeNode, command: tuple[str, ...], privacy: Privacy, warns: bool
) -> None:
    fake.details = [details(msgspec.structs.replace(LOANS, privacy=privacy))]
    fake.refusal = "there is no leader"
    result = await _invoke(folder, fake, *command)
    assert _error_message(result) == fake.refusal
    assert result.stderr.startswith("Warning:") is warns
    assert max(map(len, result.stderr.splitlines())) <= 80


@pytest.mark.parametrize("arguments", [("node2",), ("node1", "--take-back")])
async def test_remove_does_not_warn_if_no_update_is_at_risk(
    folder: Path, fake: FakeNode, arguments: tuple[str, ...]
) -> None:
    fake.details = [details(msgspec.structs.replace(LOANS, privacy=Privacy("sum")))]
    fake.refusal = "there is no leader"
    assert "Warning" not in (await _invoke(folder, fake, "member", "remove", *arguments)).stderr


async def test_commands_reject_unknown_study(folder: Path, fake: FakeNode) -> None:
    for command in ("show", "approve", "refuse"):
        sentence = _error_message(await _invoke(folder, fake, "study", command, "cats"))
        assert sentence == "there is no study cats; see p2pfl-node study list"
    assert fake.requests == []


# --- start, approve, pause, resume, stop, delete ----------------------------------------------------------------------


async def test_start_uploads_initial_model_and_approves_study_locally(
    folder: Path, fake: FakeNode, tmp_path: Path
) -> None:
    study = msgspec.structs.replace(LOANS, name="loans2", initial="start.safetensors")
    file = tmp_path / "study.toml"
    file.write_text(render_study(study))
    missing = f"initial: {tmp_path / 'start.safetensors'} can't be read (No such file or directory)"
    assert _error_message(await _invoke(folder, fake, "study", "start", file)) == missing
    assert not _is_approved(folder, study)
    (tmp_path / "start.safetensors").write_bytes(b"model")
    result = await _invoke(folder, fake, "study", "start", file)
    assert result.stdout == "started the study loans2; it trains: round 13\n"
    assert fake.started == [(study, compute_digest(b"model"))]
    assert fake.bytes == {compute_digest(b"model"): b"model"}
    assert _is_approved(folder, study)
    fake.refusal = "there is a study loans2 already, started at node0"
    assert _error_message(await _invoke(folder, fake, "study", "start", file)) == fake.refusal


async def test_refusal_on_a_full_disk_revokes_the_approval_and_warns(folder, fake, monkeypatch):
    assert (await _invoke(folder, fake, "study", "approve", "loans")).exit_code == 0

    def write(*_, **__):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("appliance.consent.approvals.write_atomically", write)
    result = await _invoke(folder, fake, "study", "refuse", "loans")

    assert result.exit_code == 0
    assert "No space left on device" in " ".join(result.stderr.split())
    assert list((folder / APPROVALS_DIR).iterdir()) == []


async def test_approve_and_refuse_are_stored_locally_and_sent_to_cluster(folder: Path, fake: FakeNode) -> None:
    result = await _invoke(folder, fake, "study", "approve", "loans")
    [line] = result.output.splitlines()
    assert "round 13" in line
    assert _is_approved(folder, LOANS)
    assert (await _invoke(folder, fake, "study", "refuse", "loans")).exit_code == 0
    assert not _is_approved(folder, LOANS)
    assert fake.requests == [SetApproval("loans", LOANS.digest, approves=approves) for approves in (True, False)]


async def test_approve_with_digest_requires_matching_study(folder: Path, fake: FakeNode) -> None:
    sentence = _error_message(await _invoke(folder, fake, "study", "approve", "loans", "--digest", "0123456789ab"))
    assert short_digest(LOANS.digest) in sentence
    assert "0123456789ab" in sentence
    assert not _is_approved(folder, LOANS)
    assert (
        await _invoke(folder, fake, "study", "approve", "loans", "--digest", short_digest(LOANS.digest))
    ).exit_code == 0
    assert _is_approved(folder, LOANS)


async def test_approval_is_not_sent_if_it_cannot_be_stored(folder: Path, fake: FakeNode) -> None:
    (folder / APPROVALS_DIR).write_text("a file in its place")
    sentence = _error_message(await _invoke(folder, fake, "study", "approve", "loans"))
    assert sentence.startswith(f"{folder / APPROVALS_DIR} ")
    assert "File exists" in sentence
    assert fake.requests == []


@pytest.mark.parametrize("command", ["pause", "resume", "stop", "end-wait"])
async def test_command_without_a_name_lists_the_studies(folder: Path, fake: FakeNode, command: str) -> None:
    first = fake.details[0]
    fake.details = [
        msgspec.structs.replace(first, view=msgspec.structs.replace(first.view, name=name)) for name in "ab"
    ]
    result = await _invoke(folder, fake, "study", command)
    assert (result.exit_code, fake.requests) == (2, [])
    assert "a or b" in result.stderr


async def test_pause_warns_of_a_loss_and_needs_no_terminal(folder: Path, fake: FakeNode) -> None:
    first = fake.details[0]
    view = msgspec.structs.replace(first.view, name="loans", pause_warning="its state is lost")
    fake.details = [msgspec.structs.replace(first, view=view)]
    result = await _invoke(folder, fake, "study", "pause", "loans")
    assert "its state is lost" in result.stderr
    assert fake.requests == [SetStudyState("loans", "pause")]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("pause", "the study loans is paused"),
        ("resume", "the study loans is resumed"),
        ("stop", "stopped the study loans"),
        ("delete", "the study loans is deleted"),
    ],
)
async def test_pause_resume_stop_and_delete_send_state_request(
    folder: Path, fake: FakeNode, command: str, expected: str
) -> None:
    result = await _invoke(folder, fake, "study", command, "loans", answer="y\n")
    assert result.stdout.splitlines()[-1].startswith(expected)
    assert fake.requests == [msgspec.convert({"type": "Steer", "study": "loans", "to": command}, SetStudyState)]
    fake.refusal = "there is no leader"
    assert _error_message(await _invoke(folder, fake, "study", command, "loans", answer="y\n")) == fake.refusal


async def test_delete_requires_confirmation(folder: Path, fake: FakeNode) -> None:
    assert (await _invoke(folder, fake, "study", "delete", "loans", answer="\n")).exit_code == 1
    assert fake.requests == []
    assert (await _invoke(folder, fake, "study", "delete", "loans", "--yes")).exit_code == 0
    assert fake.requests == [SetStudyState("loans", "delete")]


# --- check ------------------------------------------------------------------------------------------------------------


def _check(folder: Path, study: Study) -> Result:
    file = folder / "tried.toml"
    file.write_text(render_study(study))
    return CliRunner().invoke(main, ["check", str(file), "--config", str(folder / "node.toml")])


def test_check_dry_runs_unapproved_study_and_leaves_no_files(folder: Path) -> None:
    before = {path for path in folder.rglob("*") if path.name != "tried.toml"}
    result = _check(folder, Study("digits", privacy=Privacy("sealed", trusted_sites=True)))
    assert result.exit_code == 0, result.output
    first, *report = result.stdout.splitlines()
    assert first == f"{folder / 'tried.toml'}: this site can run the study digits"
    assert [line.split()[0] for line in report[:6]] == ["task", "data", "model", "device", "one", "validation"]
    assert report[1].split(maxsplit=1)[1] == "1437 training rows, 360 validation rows"
    assert {path for path in folder.rglob("*") if path.name != "tried.toml"} == before, "it leaves nothing behind"


def test_check_reports_rounding_and_warns_of_trusted_sites(tmp_path: Path) -> None:
    whole = (Data(),) * 3
    folder = create_cluster(tmp_path / "c", ClusterPlan(nodes=3, base_port=free_ports(30), data_per_node=whole))[
        0
    ].parent
    result = _check(folder, Study("digits", privacy=Privacy("sum", trusted_sites=True)))
    assert result.exit_code == 0, result.output
    for text in ("413 of 1437", "104 of 360", "Warning: privacy.trusted_sites"):
        assert text in result.stdout
    assert max(map(len, result.stdout.splitlines()[1:])) <= 80


def test_check_reports_missing_data_unpinned_code_and_import_error(folder: Path) -> None:
    (folder.parents[1] / "broken.py").write_text("raise ValueError('on import')")
    digest = code_digest("broken:make", folder.parents[1])
    for study, sentence in (
        (LOANS, "no data called loans, which the study loans needs (known here: digits)"),
        (Study("s", task=TaskSettings("broken:make")), "task.code is missing"),
        (Study("s", task=TaskSettings("broken:make", code=digest)), "can't be created (ValueError: on import)"),
    ):
        assert sentence in _error_message(_check(folder, study))


BROKEN_TASK = """
import torch
from appliance.trainer.task import Samples, Task

class Wrong(Task):
    name, classes = "wrong", 2

    def network(self):
        return torch.nn.Linear(4, 2)

    def inputs(self, features):
        {raises}
        return features

def make(data, options, cache):
    rows = Samples(torch.zeros(30, 5), torch.zeros(30).long())
    return Wrong(rows, rows)
"""


@pytest.mark.parametrize(
    ("module", "raises", "sentence"),
    [
        ("wrong0", "", "fails with this site's data: RuntimeError: addmm: mat1 and mat2 shapes cannot be multiplied"),
        ("wrong1", "raise KeyError('age')", "fails with this site's data: KeyError: 'age' (wrong1.py, line 12)"),
        ("wrong2", "raise SystemExit(2)", "fails with this site's data: SystemExit: 2 (wrong2.py, line 12)"),
    ],
)
def test_check_reports_task_that_fails_on_local_data(folder: Path, module: str, raises: str, sentence: str) -> None:
    (folder.parents[1] / f"{module}.py").write_text(BROKEN_TASK.format(raises=raises))
    name = f"{module}:make"
    study = Study("s", task=TaskSettings(name, code=code_digest(name, folder.parents[1])))
    assert f"the task {name} {sentence}" in _error_message(_check(folder, study))


async def test_show_reports_how_many_local_rows_match_each_column(folder: Path, fake: FakeNode) -> None:
    """Operators need this before approving: a site whose category codes match nothing would learn nothing."""
    (folder / "loans.csv").write_text("income,job,repaid\n" + "38,1,yes\n41,2,no\n" * 20)
    with (folder / "node.toml").open("a") as file:
        file.write('\n[data.loans]\nsource = "table"\npath = "loans.csv"\n')
    output = (await _invoke(folder, fake, "study", "show", "loans")).stdout
    assert "job: 0 of 40 rows match, 40 have other values: 1 (20), 2 (20)" in " ".join(output.split())
    assert "income: 40 of 40" not in " ".join(output.split())
