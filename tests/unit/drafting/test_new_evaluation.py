"""``study new --evaluate`` drafts, from a finished study's settings alone, an evaluation that the cluster can start."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec import UNSET
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.node.status.study_details import class_names
from appliance.protocol.bundle import Bundle
from appliance.protocol.model_metadata import Metrics
from appliance.readiness.start import StartCheck
from appliance.sdk.client import NodeApi
from appliance.sdk.views.amendments import RevisionView
from appliance.study_setup.bundle_files import read_study_bundle
from appliance.study_setup.key_notices import find_key_notices
from appliance.study_setup.start_rules import validate_start
from appliance.study_setup.study_file import load_study, study_from_mapping

MEMBERS = ["node0", "node1", "node2", "node3"]
TASK = {"name": "tabular", "data": "rows", "options": {"label": "y", "classes": ["0", "1"], "numbers": ["x"]}}
TREES = TASK | {"options": TASK["options"] | {"model": "trees"}}
SHARED = {"exchange": "sum", "site_metrics": "shared"}
BUNDLE = Bundle({"own.py": "def make(data, options, cache): ...\n"})
TRAINED = {
    "name": "base",
    "task": TASK,
    "rounds": {"last": 9, "patience": 2, "watch": "loss", "validation_only": ["node3"]},
    "privacy": SHARED | {"sites": MEMBERS},
}


class Cluster:
    """A running node with one finished study."""

    def __init__(self):
        self.accept = "all"
        self.revisions = []
        self.view = SimpleNamespace(state="finished", model=object(), best=None, trained_rounds=9)
        self.report(sensitivity=0.5)
        self.study = study_from_mapping(TRAINED)

    @property
    def classes(self):
        return class_names(self.study)

    def report(self, **metrics):
        self.view.best = SimpleNamespace(metrics=Metrics(accuracy=0.5, loss=1.0, samples=100, **metrics))

    def observe(self, config):
        config = replace(config, studies=replace(config.studies, accept=self.accept))
        self.check = StartCheck(config=config, members=MEMBERS, studies=[])
        return self.check

    def new(self, *arguments):
        command = ["study", "new", "exam", "--evaluate", "base", "--config", "c/node0/node.toml", *arguments]
        return CliRunner().invoke(main, command)

    def draft(self, *arguments, **changes):
        self.study = study_from_mapping(TRAINED | changes)
        result = self.new(*arguments)
        assert result.exit_code == 0, result.output
        self.output = result.output

        study = load_study(Path("exam.toml"))
        validate_start(study, self.check.facts)
        assert not find_key_notices(study)
        assert (study.initial, study.rounds.last) == ("study:base", 0)
        return study


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(main, ["init", "c", "--nodes", "1"]).exit_code == 0

    cluster = Cluster()
    monkeypatch.setattr(StartCheck, "observe", cluster.observe)
    monkeypatch.setattr(NodeApi, "study", lambda *_: cluster)
    monkeypatch.setattr(NodeApi, "bundle", lambda *_: BUNDLE)
    return cluster


@pytest.mark.parametrize(("trees", "is_kept"), [({"max_depth": 4}, False), ({"monotone": {"x": "increasing"}}, True)])
def test_draft_keeps_tree_settings_only_with_constraints(cluster, trees, is_kept):
    options = TREES["options"] | {"trees": trees}
    study = cluster.draft(task=TREES | {"options": options})
    assert ("trees" in study.task.options) == is_kept


@pytest.mark.parametrize(
    "changes",
    [
        {"aggregation": {"strategy": "fedadam"}, "training": {"epochs": 3, "seed": 5}},
        {"task": TREES},
        {"task": {"name": "own:make", "bundle": BUNDLE.digest}},
    ],
    ids=["network", "trees", "bundle"],
)
def test_draft_keeps_the_task_and_evaluates_unseen_rows_at_all_members(cluster, changes):
    study = cluster.draft(**changes)
    assert (study.task, study.training.seed) == (cluster.study.task, cluster.study.training.seed)
    assert study.shares_total_rows
    assert study.privacy.shares_site_calibration
    assert study.privacy.sites is UNSET
    assert (read_study_bundle(study, Path()) is not None) == bool(study.task.bundle)


def test_draft_for_one_site_and_another_dataset_can_start(cluster):
    study = cluster.draft("--site", "node3", "--data", "next-year")
    assert (study.privacy.sites, study.task.data) == (("node3",), "next-year")
    assert "trusted_sites" in cluster.output


@pytest.mark.parametrize("lowered", [{}, {"min_validation_samples": 3}])
def test_summary_shows_an_inherited_lowered_minimum(cluster, lowered):
    cluster.draft(task={"name": "own:make", "bundle": BUNDLE.digest}, privacy=TRAINED["privacy"] | lowered)
    assert ("min_validation_samples" in cluster.output) == bool(lowered)


def test_draft_waits_for_all_members_if_approvals_are_required(cluster):
    cluster.accept = "ask"
    assert cluster.draft().privacy.sites == tuple(MEMBERS)


def test_draft_shares_no_site_metrics_unless_the_finished_study_did(cluster):
    privacy = cluster.draft(privacy={"exchange": "sum"}).privacy
    assert (privacy.site_metrics, privacy.site_calibration) == (UNSET, UNSET)


@pytest.mark.parametrize("privacy", [SHARED, SHARED | {"site_calibration": "shared"}])
@pytest.mark.parametrize(
    ("options", "is_binary"),
    [
        ({"label": "y", "classes": ["0", "1"]}, True),
        ({"label": "y", "classes": ["0", "1", "2"]}, False),
        ({"label": "y"}, False),
    ],
    ids=["binary", "three classes", "regression"],
)
def test_draft_shares_calibration_only_for_two_classes_and_says_if_that_is_new(cluster, options, is_binary, privacy):
    cluster.report()
    study = cluster.draft(task=TASK | {"options": options | {"numbers": ["x"]}}, privacy=privacy)
    assert study.privacy.shares_site_calibration == is_binary

    is_new = is_binary and "site_calibration" not in privacy
    comments = [line for line in Path("exam.toml").read_text().splitlines() if line.startswith("#")]
    assert ("calibration" in str(comments)) == is_new
    assert ("calibration" in cluster.output) == is_new


@pytest.mark.parametrize("changes", [{"privacy": SHARED | {"epsilon": 2.0}}, {"task": {"name": "script"}}])
def test_draft_uses_the_validation_split_where_the_key_is_not_available(cluster, changes):
    study = cluster.draft(**changes)
    assert not study.rounds.uses_unseen_rows
    assert study.privacy.epsilon == cluster.study.privacy.epsilon


@pytest.mark.parametrize(
    ("state", "arguments", "status"),
    [
        ("training", (), 1),
        ("finished", ("--data", "/srv/rows.csv"), 1),
        ("finished", ("--label", "y"), 2),
        ("finished", ("--data", "a", "--data", "b"), 2),
    ],
)
def test_unfinished_study_or_conflicting_option_writes_nothing(cluster, state, arguments, status):
    cluster.view.state = state
    assert cluster.new(*arguments).exit_code == status
    assert not Path("exam.toml").exists()


@pytest.mark.parametrize(
    ("condition", "change"),
    [
        ("year>=2027", {"year": {"from": 2027}}),
        ("STAY>=1", {}),
        ("stay<=9", {"stay": {"from": 2, "to": 9}}),
        ("stay=3", {"stay": [3]}),
        ("ward=ICU", {"ward": ["icu"]}),
        ("ward=other", None),
        ("stay<=1", None),
    ],
)
def test_where_only_narrows_the_models_cohort(cluster, condition, change):
    where = {"stay": {"from": 2}, "ward": ["icu", "surgery"]}
    task = TASK | {"options": TASK["options"] | {"where": where}}
    assert cluster.draft(task=task).evaluates_cohort_of(cluster.study)
    if change is None:
        assert cluster.new("--force", "--where", condition).exit_code == 1
        return

    study = cluster.draft("--force", "--where", condition, task=task)
    assert study.task.options["where"] == where | change
    assert study.evaluates_cohort_of(cluster.study) == (not change)


@pytest.mark.parametrize(("arguments", "expected"), [((), 0.2), (("--threshold", "0.05"), 0.05)])
def test_draft_keeps_the_threshold_or_states_another(cluster, arguments, expected):
    task = TASK | {"options": TASK["options"] | {"threshold": 0.2}}
    assert cluster.draft(*arguments, task=task).task.threshold == expected


@pytest.mark.parametrize(("best", "revision"), [(3, 1), (4, 2), (9, 2)])
def test_draft_has_the_arguments_of_the_revision_that_evaluated_the_best_model(cluster, best, revision):
    """Revision 2 continued from version 4, and revision 3 never trained."""
    for number, (base, last) in enumerate([(0, 4), (4, 9), (9, 9)], start=1):
        options = {"script": "own.py", "arguments": [str(number)]}
        task = {"name": "script", "data": "rows", "bundle": BUNDLE.digest, "options": options}
        study = study_from_mapping(TRAINED | {"task": task})
        span = {"base_version": base, "first_round": base + 1, "last_round": last}
        cluster.revisions.append(RevisionView(number=number, study=study, digest=study.digest, by="a", at=0.0, **span))
    cluster.view.best.version = best

    assert cluster.draft(task=task).task.options["arguments"] == [str(revision)]
