"""``check``, the review and the trainer's dry run agree on whether a site can run a study."""

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import start_id
from appliance.config.config import load
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Aggregation, Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.readiness import trainer_dry_run
from appliance.readiness.dry_run import DryRunJob
from appliance.readiness.request import StudyStart
from appliance.readiness.review_job import ReviewJob
from appliance.site.dry_runs import DryRunOrder
from appliance.site.work_orders import WorkOrder
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.privacy.restore_record import RestoreRecord, write_record
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.study_session import create_trainer
from tests.unit.backup.sites import tree
from tests.unit.node.api.entries import details

pytestmark = pytest.mark.slow


def training(**options):
    options |= {"label": "died", "classes": ["no", "yes"], "numbers": ["age"]}
    return Study("risk", task=TaskSettings("tabular", data="visits", options=options), privacy=Privacy("sum"))


def count(where):
    options = {"numbers": ["age", "seen"], "where": where, "analyses": [{"method": "count"}]}
    task = TaskSettings("statistics", data="visits", kind="analysis", options=options)
    return Study("count", task=task, privacy=Privacy("sum"))


BY_GROUP = training(split={"group": "patient_id"})
BY_TIME = training(split={"time": "seen"})
PRIVATE = replace(training(), privacy=Privacy("sum", epsilon=3.0), rounds=Rounds(last=2))
CAPPED = replace(training(), privacy=Privacy("sealed"), aggregation=Aggregation(most_samples=10))


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    [file] = create_cluster(tmp_path_factory.mktemp("readiness") / "c", ClusterPlan(nodes=1))
    return load(file)


@pytest.fixture
def config(node, tmp_path, monkeypatch):
    monkeypatch.setattr(DatasetWatch, "wait_for_export", lambda *_, **__: None)
    (tmp_path / "state/trainer").mkdir(parents=True)
    return replace(node, state=tmp_path / "state", data={"visits": Data("table", tmp_path / "visits.csv")})


def export(config, **constants):
    lines = ["patient_id,age,seen,died"]
    for row in range(400):
        seen = f"2021-{row // 40 + 1:02}-15"
        cells = {"patient_id": f"P{row // 2}", "age": 30 + row / 8, "seen": seen, "died": ("no", "yes")[row % 2]}
        lines.append(",".join(map(str, (cells | constants).values())))
    config.data["visits"].path.write_text("\n".join(lines) + "\n")


def train(config, study):
    """Record a round of a study that started at the time 1."""
    directory = config.state / "trainer"
    order = WorkOrder(kind="train", round=1, base=study.digest, study=study, started_at=1.0)
    history = SampleHistory(directory, study)
    history.begin(order)
    create_trainer(study, config.data, config.trainer, directory, None, history=history)
    history.record(order, trains=True)


def ask_all(config, study, start="", *, warns=False):
    """Return the reason that all three give; empty if the site is ready."""
    before = tree(config.state)
    try:
        reason = DryRunJob(config=config, study=study, start=StudyStart(id=start)).run(None).exclusion
    except OperatorError as error:
        reason = str(error)
    review = ReviewJob(config=config, study=study, bundle=None, start=StudyStart(id=start)).run(None)
    dry_run = trainer_dry_run._check(DryRunOrder(id=start, study=study), config, config.state / "trainer")

    assert dry_run.reason == reason
    assert bool(review.problems) == bool(reason or warns)
    assert not reason or review.problems[0] == reason
    assert tree(config.state) == before
    return reason


@pytest.mark.parametrize("study", [BY_GROUP, BY_TIME, PRIVATE, count({"seen": {"from": "2021-03-01"}})])
def test_suitable_table_is_accepted(config, study):
    export(config)
    assert not ask_all(config, study)


@pytest.mark.parametrize(
    ("study", "constants", "cause"),
    [
        (BY_GROUP, {"patient_id": "REDACTED"}, "options.split"),
        (BY_TIME, {"seen": "2021-01-01"}, "options.split"),
        (BY_GROUP, {"died": "alive"}, "alive"),
        (BY_GROUP, {"age": "old"}, "age"),
        (CAPPED, {}, "most_samples"),
        (count({"seen": {"from": 2021}}), {}, "dates"),
    ],
)
def test_unsuitable_table_is_rejected_for_one_reason(config, study, constants, cause):
    export(config, **constants)
    assert cause in ask_all(config, study)


@pytest.mark.parametrize("start", [30.1, 31.1])
def test_split_that_leaves_under_ten_persons_to_train_is_rejected(config, start):
    export(config)
    assert "fewer than 10" in ask_all(config, training(split={"time": "age", "start": start}))


def test_dataset_of_under_ten_rows_trains_with_a_warning(config):
    export(config)
    path = config.data["visits"].path
    path.write_text("\n".join(path.read_text().splitlines()[:9]))
    assert not ask_all(config, training(split={"time": "age"}), warns=True)


def test_missing_file_is_named(config):
    assert "visits.csv" in ask_all(config, BY_GROUP)


def test_only_the_start_that_has_begun_continues_without_validation_rows(config):
    export(config)
    train(config, BY_GROUP)
    export(config, patient_id="REDACTED")

    assert not ask_all(config, BY_GROUP, start_id(BY_GROUP.digest, 1.0), warns=True)
    assert ask_all(config, BY_GROUP, start_id(BY_GROUP.digest, 2.0))


def test_review_of_a_proposal_knows_the_rows_that_trained_its_initial_model(config):
    export(config)
    train(config, BY_GROUP)
    parent = replace(details(BY_GROUP), origins={start_id(BY_GROUP.digest, 1.0): [config.node]})
    study = replace(training(split={"columns": ["age"]}, held_out=0.05), name="next", initial="study:risk")
    proposal = details(study)
    proposal = replace(proposal, view=replace(proposal.view, proposal="pending"))

    start = StudyStart.of_details(proposal, config.node, [parent])
    [problem] = ReviewJob(config=config, study=study, bundle=None, start=start).run(None).problems
    assert "initial model" in problem


def test_budget_of_the_dataset_excludes_a_study_without_epsilon(config):
    export(config)
    limited = replace(config, data={"visits": replace(config.data["visits"], epsilon=3.0)})
    assert "privacy.epsilon" in ask_all(limited, BY_GROUP)


def test_review_separates_an_unreconciled_ledger_from_what_a_finished_study_lacks(config):
    export(config)
    (config.state / "trainer/privacy").mkdir()
    write_record(config.state / "trainer/privacy", RestoreRecord(restored_at=1.0))

    review = ReviewJob(config=config, study=PRIVATE, bundle=None).run(None)
    assert review.problems == []
    assert "--reconcile" in review.budget_shortage


def test_review_builds_no_model(config, monkeypatch):
    export(config)
    monkeypatch.setattr("torch.nn.Linear.__init__", lambda *_, **__: pytest.fail("a layer was allocated"))
    assert ReviewJob(config=config, study=BY_GROUP, bundle=None).run(None).problems == []
