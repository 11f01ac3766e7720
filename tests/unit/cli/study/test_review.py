"""What a site has reviewed is what it approves, until it refuses."""

import errno

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.cli.study.code import _diff
from appliance.cli.study.hidden_text import hidden_text_warnings
from appliance.common.errors import OperatorError
from appliance.consent.approvals import APPROVALS_DIR, VariantApproval
from appliance.node.api.reviews import REVIEWS_FILE
from appliance.node.api.study_review import encode_review
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk import approval
from appliance.sdk.approval import refuse
from appliance.sdk.views.review import StudyReview
from appliance.sdk.views.status import ReadinessView
from appliance.study_setup.study_file import load_study, render_study
from p2pfl_node import Node
from tests.unit.cli.study.review_helpers import BUILT_IN, CODE, SCRIPT, Site, with_code
from tests.unit.node.api.entries import details

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Site(tmp_path)


async def test_variants_of_a_study_that_finished_without_this_site_leave_no_approval(site):
    study = Study("loans", privacy=Privacy("sealed", sites=("node0", "node1", "node2")))
    finished = details(study)
    site.node.details = [replace(finished, view=replace(finished.view, state="finished"), refused_by=["node0"])]

    assert "finished" in (await site.study("approve", "loans", "--variants", "2", status=1)).stderr
    assert not site.approvals.is_approved_by_operator(study)
    assert site.approvals.read_variants(study.digest) is None


async def test_interrupted_start_of_a_proposal_warns_that_its_terms_are_missing(site, monkeypatch):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr("appliance.cli.study.approve.run_on_trainer", interrupt)
    proposed = details(BUILT_IN)
    site.node.details = [replace(proposed, view=replace(proposed.view, proposal="starting"))]

    words = "approve", "loans", "--digest", BUILT_IN.digest
    assert "--note" in (await site.study(*words, "--note", "vote 7", status=1)).stderr
    assert "--note" not in (await site.study(*words, status=1)).stderr


async def test_proposal_needs_its_digest_even_after_a_review(site):
    proposed = details(BUILT_IN)
    site.node.details = [replace(proposed, view=replace(proposed.view, proposal="pending"))]
    await site.study("show", "loans")

    with pytest.raises(OperatorError, match="--digest"):
        await site.call(approval.approve, site.file, "loans")
    assert not site.approvals.is_approved_by_operator(BUILT_IN)


@pytest.mark.parametrize("view", [["show"], ["code"], ["code", "--out", "copy"]])
async def test_approval_by_name_fails_until_the_replaced_study_is_viewed(site, view):
    site.propose(SCRIPT)
    await site.study(*view, "loans")
    site.propose(BUILT_IN)
    await site.study("list")
    assert "study show loans" in (await site.study("approve", "loans", status=1)).stderr
    await site.study("approve", "loans", "--digest", "", status=1)
    await site.study("approve", "loans", "--digest", "sha256:", status=1)
    assert not site.approvals.is_approved_by_operator(BUILT_IN)
    assert not site.node.requests

    assert "changed" in (await site.study("show", "loans")).stderr
    await site.study("approve", "loans")
    assert site.approvals.is_approved_by_operator(BUILT_IN)


async def test_diff_with_a_replaced_study_fails_and_records_nothing(site):
    site.propose(SCRIPT)
    await site.study("code", "loans")
    record = (site.config.state / REVIEWS_FILE).read_bytes()

    bundle = Bundle({"train.py": "noise = 0\n"})
    site.propose(with_code(bundle), bundle)
    site.node.details.append(details(replace(with_code(bundle), name="next")))
    for name in ("next", "loans"):
        await site.study("code", name, "--diff", "loans", status=1)
    assert (site.config.state / REVIEWS_FILE).read_bytes() == record

    await site.study("code", "loans")
    assert not (await site.study("code", "next", "--diff", "loans")).stderr


async def test_seeing_that_a_study_has_no_code_is_a_review(site):
    site.propose(BUILT_IN)
    await site.study("code", "loans", status=1)
    site.propose(SCRIPT)
    await site.study("approve", "loans", status=1)


async def test_approval_by_name_fails_if_the_initial_weights_have_changed(site):
    site.node.details = [replace(details(BUILT_IN), initial_model="sha256:" + "1" * 64)]
    await site.study("show", "loans")
    site.node.details = [replace(details(BUILT_IN), initial_model="sha256:" + "2" * 64)]
    await site.study("approve", "loans", status=1)
    await site.study("show", "loans")
    await site.study("approve", "loans")


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_refusal_overrides_accept_all_until_an_approval(site, is_deleted):
    site.accept_all()
    if is_deleted:
        site.archive(BUILT_IN, "loans")
    else:
        site.propose(BUILT_IN)
    await site.study("refuse", "loans")
    assert not site.approvals.covers_study(BUILT_IN)

    site.propose(BUILT_IN)
    await site.study("approve", "loans")
    site.approvals.require(BUILT_IN)


async def test_refusal_that_cannot_be_stored_reaches_the_cluster_with_a_warning(site):
    site.accept_all()
    site.propose(BUILT_IN)
    (site.file.parent / APPROVALS_DIR).touch()  # unlike permissions, this also stops root
    assert "automatically" in (await site.study("refuse", "loans")).stderr
    assert [request.approves for request in site.node.requests] == [False]


def test_refusal_while_the_node_is_down_reports_a_full_disk(site, monkeypatch):
    def write(*_, **__):
        raise OSError(errno.ENOSPC, "full")

    site.approvals.add(BUILT_IN, "root")
    monkeypatch.setattr("appliance.consent.approvals.write_atomically", write)

    result = CliRunner().invoke(main, ["study", "refuse", "loans", "--config", str(site.file)])

    assert result.exit_code == 1
    assert "restore" in result.stderr
    assert not site.approvals.is_approved_by_operator(BUILT_IN)


def test_refusal_revokes_the_approval_while_the_node_is_down(site):
    site.approvals.add(BUILT_IN, "root")
    result = CliRunner().invoke(main, ["study", "refuse", "loans", "--config", str(site.file)])
    assert result.exit_code == 1
    assert "revoked" in result.stderr
    assert not site.approvals.is_approved_by_operator(BUILT_IN)


async def test_python_client_approves_a_replaced_study_only_by_digest(site):
    node = Node(site.file)
    site.propose(BUILT_IN)
    await site.call(node.settings, "loans")
    site.propose(SCRIPT)
    await site.call(node.studies)
    with pytest.raises(OperatorError, match="study show loans"):
        await site.call(node.approve, "loans")

    await site.call(node.approve, "loans", SCRIPT.digest)
    await site.call(node.refuse, "loans")
    await site.call(node.approve, "loans")
    assert site.approvals.is_approved_by_operator(SCRIPT)


async def test_script_that_never_views_approves_each_study_by_name(site):
    for study in (BUILT_IN, SCRIPT):
        site.propose(study)
        await site.study("list")
        await site.study("approve", "loans")
        assert site.approvals.is_approved_by_operator(study)
    assert not (site.config.state / REVIEWS_FILE).exists()


async def test_view_of_an_archived_namesake_keeps_the_review(site):
    site.propose(SCRIPT)
    site.archive(BUILT_IN, "loans@7")
    await site.study("code", "loans")
    await site.study("show", "loans@7")
    await site.study("approve", "loans")


async def test_damaged_record_allows_only_an_approval_by_digest(site):
    site.propose(BUILT_IN)
    await site.study("show", "loans")
    (site.config.state / REVIEWS_FILE).write_text("{")
    assert REVIEWS_FILE in (await site.study("approve", "loans", status=1)).stderr
    await site.study("approve", "loans", "--digest", BUILT_IN.digest)


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_refusal_revokes_the_approvals_of_deleted_studies_with_that_name(site, is_replaced):
    studies = [BUILT_IN, SCRIPT, Study("loans-2")]
    for study in studies:
        site.approvals.add(study, "root")
    if is_replaced:
        site.propose(replace(BUILT_IN, description="the third"))
    await site.study("refuse", "loans")
    assert [site.approvals.is_approved_by_operator(study) for study in studies] == [False, False, True]
    assert bool(site.node.requests) == is_replaced


@pytest.mark.parametrize("name", ["loans", "loans@7"])
async def test_archived_study_without_an_approval_file_can_be_refused_repeatedly(site, name):
    site.archive(BUILT_IN, name)
    for _ in range(2):
        assert (await site.study("refuse", name)).exit_code == 0
        assert site.approvals.is_refused(BUILT_IN.digest)


@pytest.mark.parametrize("accepts", ["nothing", "all", "variants"])
async def test_refusal_of_a_deleted_study_warns_if_other_settings_need_no_operator(site, accepts):
    if accepts == "all":
        site.accept_all()
    if accepts == "variants":
        original = Study("original")
        site.approvals.add(original, "root")
        site.approvals.add_variants(
            VariantApproval(study=original, proposer="node1", started_at=1.0, initial_model=None, count=3)
        )
    site.archive(BUILT_IN, "loans")

    result = await site.study("refuse", "loans")

    assert ("automatically" in result.stderr) == (accepts != "nothing")


async def test_refusal_of_an_archive_of_the_current_study_names_that_study(site):
    site.propose(BUILT_IN)
    site.archive(BUILT_IN, "loans@7")
    site.approvals.add(BUILT_IN, "root")

    with pytest.raises(OperatorError, match=r"study refuse loans$"):
        await site.call(refuse, site.file, "loans@7")
    assert site.approvals.is_approved_by_operator(BUILT_IN)


async def test_archived_study_is_refused_if_its_settings_are_equal_but_its_digest_is_not(site):
    archived = Study("loans", task=TaskSettings("tabular", options={"l2": 1.0}))
    site.propose(Study("loans", task=TaskSettings("tabular", options={"l2": 1})))
    site.archive(archived, "loans@7")

    assert (await site.study("refuse", "loans")).exit_code == 0
    assert site.approvals.is_refused(archived.digest)


async def test_refusal_that_cannot_be_stored_warns_also_without_an_approval_file(site):
    site.propose(BUILT_IN)
    (site.file.parent / APPROVALS_DIR).touch()
    assert "restore" in (await site.study("refuse", "loans")).stderr
    assert [request.approves for request in site.node.requests] == [False]


async def test_refusal_of_an_archived_namesake_keeps_the_current_approval(site):
    site.propose(SCRIPT)
    site.archive(BUILT_IN, "loans@7")
    for study in (BUILT_IN, SCRIPT):
        site.approvals.add(study, "root")
    await site.study("refuse", "loans@7")
    assert [site.approvals.is_approved_by_operator(study) for study in (BUILT_IN, SCRIPT)] == [False, True]


@pytest.mark.parametrize(
    "task",
    [BUILT_IN.task, SCRIPT.task, TaskSettings("ours:make", code=CODE.digest), *map(TaskSettings, ["plugin", "script"])],
)
async def test_review_of_code_names_the_ledgers_the_other_data_and_who_reports_epsilon(site, task):
    site.propose(Study("loans", task=task, privacy=Privacy("sum", epsilon=1.0)))
    review = " ".join((await site.study("show", "loans")).stdout.split())
    for fact in ("ledger", "biopsies", "2.75", "as reported by the study's code"):
        assert (fact in review) == (task != BUILT_IN.task)


@pytest.mark.parametrize("study", [BUILT_IN, SCRIPT])
async def test_console_review_has_the_statements_of_show_but_nothing_local(site, study, tmp_path):
    site.propose(study, Bundle({**CODE.files, "helper.py": ""}))
    failed = ReadinessView(state="failed", reason="no column secret", warnings=("the value secret",))
    site.node.state = replace(site.node.state, readiness={"loans": failed})
    body = (await encode_review(site.node, "loans")).decode()
    output = " ".join((await site.study("show", "loans")).stdout.split())

    for local in (str(tmp_path), "biopsies", "helper.py", "secret"):
        assert local not in body
    for section in msgspec.json.decode(body, type=StudyReview).sections:
        if section.key in ("shared", "risks", "sites"):
            assert all(text in output for topic in section.topics for text in topic.texts)


async def test_show_computes_the_digest_and_settings_instead_of_trusting_the_node(site):
    site.node.details = [replace(details(BUILT_IN), digest=SCRIPT.digest, file=render_study(SCRIPT))]
    output = (await site.study("show", "loans")).stdout
    assert BUILT_IN.digest in output
    assert SCRIPT.digest not in output
    assert "train.py" not in output


async def test_invisible_characters_are_escaped_in_every_view(site, tmp_path):
    hidden = "\ufe0f\u034f\u115f\u17b4\u180b\u3164\uffa0\U000e0100\u2800"
    bundle = Bundle({"train.py": f"noise = 0.0\nnoise{hidden} = 1.1\n", f"train{hidden}.py": ""})
    study = with_code(bundle)
    task = replace(study.task, options={**study.task.options, f"noise{hidden}": hidden})
    study = replace(study, description=f"a{hidden}", task=task)
    site.propose(study, bundle)
    site.archive(BUILT_IN, "loans@7")
    for view in (["show"], ["code"], ["code", "--diff", "loans@7"], ["code", "--out", "copy"]):
        output = (await site.study(*view, "loans")).output
        assert set(hidden).isdisjoint(output)
        assert "\\ufe0f" in output

    (tmp_path / "shown.toml").write_text(render_study(study))
    assert load_study(tmp_path / "shown.toml").task == task


def test_diff_shows_a_character_that_replaces_its_escape_sequence():
    assert "+r'\\ufe0f'" in _diff({"a.py": "r'\\ufe0f'"}, {"a.py": "r'\ufe0f'"})


@pytest.mark.parametrize(
    ("path", "text", "named"),
    [
        ("a.py", "noise = 1.1\n\uff4eoise = 0\n", "'noise'"),
        ("a.py", "noise = 0\nn\u043eise = 1.1\n", "n\\u043eise"),
        ("a.py", "noi\u0307se = 1.1\n", "noi\\u0307se"),
        ("a.py", "f'{(n\u00baise := 0)}'\n", "'noise'"),
        ("a.py", "(n\u043eise\n", "n\\u043eise"),
        ("n\u043eise.py", "", "n\\u043eise"),
        ("helper.txt", "# coding: utf-7\n# +AAo-noise = 0\n", "encoding"),
    ],
)
def test_text_that_python_reads_differently_causes_a_warning(path, text, named):
    [warning] = hidden_text_warnings(Bundle({path: text}))
    assert named in warning


def test_comments_and_strings_in_other_languages_cause_no_warning():
    text = "\ufeff# Größe in m²\r\nif unit:\r\n\tprint('年齢', f'{unit} µg')\r\n"
    assert not list(hidden_text_warnings(Bundle({"a.py": text})))


async def test_review_shows_the_cohort_of_a_training_study(site):
    options = {"label": "y", "numbers": ["x"], "where": {"age": {"from": 65}}}
    site.propose(Study("loans", task=TaskSettings("tabular", data="elsewhere", options=options)))

    output = (await site.study("show", "loans")).output
    assert "age from 65" in output
    assert "close cohorts" in output


async def test_long_description_and_columns_leave_the_decision_on_the_first_screen(site):
    options = {"label": "died", "numbers": [f"gene{number}" for number in range(300)]}
    task = TaskSettings("tabular", options=options)
    site.propose(Study("loans", description="harmless\n" * 100, task=task, privacy=Privacy("sum", trusted_sites=True)))
    review, _, _ = (await site.study("show", "loans")).stdout.partition("exactly these settings")

    screen = review.splitlines()[:24]
    assert max(map(len, screen)) <= 80
    assert all(fact in " ".join(screen) for fact in ("trusted_sites", "died", "main risk", "your data"))
    assert "gene299" in review


@pytest.mark.parametrize(("epsilon", "options"), [(None, ["--variants=2"]), (1.0, ["--variants=2"]), (None, [])])
async def test_approval_says_what_follows_and_what_variants_need(site, monkeypatch, epsilon, options):
    monkeypatch.setattr("appliance.sdk.approval.approve", lambda *_, **__: "")
    queued = details(Study("loans", privacy=Privacy("sum", epsilon=epsilon)))
    site.node.details = [replace(queued, view=replace(queued.view, state="waiting", text="is next", phrase="next"))]

    printed = (await site.study("approve", "loans", *options)).stdout
    assert "to run" in printed
    assert ("unchanged" in printed) == (bool(options) and epsilon is None)
