"""``p2pfl-node trainer`` as a real process, driven through the site API."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import with_metadata
from appliance.common.errors import OperatorError, PrivacyError
from appliance.federation.storage.evaluations import LocalEvaluation
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.model_metadata import Gain
from appliance.protocol.settings import Machine, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.loading.stored_traceback import LATEST_FILE, StoredTraceback
from appliance.trainer.loading.task_code import code_digest
from appliance.trainer.loading.workspace import workspace_path
from appliance.trainer.personalization.local_model import NEEDS_IDLE_CLUSTER, TURNED_OFF
from tests.end_to_end.process.cluster import cli
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports
from tests.unit.site.server import Node
from tests.unit.trainer.process.task_process_helpers import TrainerProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def trainer(tmp_path: Path) -> Iterator[TrainerProcess]:
    trainer = TrainerProcess(tmp_path)
    with trainer.node, trainer.start() as process:
        try:
            yield trainer
        finally:
            process.kill()


NOT_APPROVED = "this site has not approved the study line"


def test_trainer_enforces_approval_independently_of_node(trainer: TrainerProcess) -> None:
    """The node may be compromised, so the trainer does not trust its orders (invariant 13)."""
    with pytest.raises(OperatorError, match=NOT_APPROVED):
        trainer.execute("first")
    assert not trainer.imported.read_text(), "no code of the study ran"
    trainer.approvals.add(trainer.study, "alice")
    base = trainer.store_model(trainer.execute("first"))
    assert trainer.imported.read_text()
    longer = msgspec.structs.replace(trainer.study, training=Training(epochs=10_000_000, batch_size=10))
    with pytest.raises(OperatorError, match=NOT_APPROVED):
        trainer.execute("train", base, longer)
    trainer.approvals.add(longer, "alice")
    assignment = trainer.node.assign(WorkOrder("train", 100, base, longer))
    until(lambda: assignment.fraction_done > 0, "it trains")
    trainer.approvals.remove(longer)
    with pytest.raises(OperatorError, match=NOT_APPROVED):
        trainer.node.wait_for_result(assignment)


@pytest.mark.release
def test_trainer_runs_whole_study_and_uses_new_process_for_next(trainer: TrainerProcess) -> None:
    trainer.approvals.add(trainer.study, "alice")
    first = trainer.execute("first")
    assert (first.task[:7], first.classes, first.samples) == ("line 1 ", 2, 0)
    base = trainer.store_model(first)
    trained = trainer.execute("train", base)
    assert (trained.samples, Counts.none(2).decode_like(trained.counts).cases) == (40, 40)
    model = trainer.store_model(trained)
    evaluated = trainer.execute("judge", model)
    assert evaluated.samples == 40
    assert Counts.none(2).decode_like(evaluated.counts).right > Counts.none(2).decode_like(trained.counts).right
    child = trainer.task_pid
    # The next study starts from that model, in a new process that never held the first study's data.
    other = msgspec.structs.replace(trainer.study, name="line2")
    trainer.approvals.add(other, "alice")
    initial = trainer.node.models.get(trainer.store_model(trainer.execute("first", model, other)))
    assert b"".join(with_metadata(initial, {})) == trainer.node.models.get(model)
    assert trainer.task_pid != child


def test_local_model_is_trained_between_rounds_and_stays_private(trainer: TrainerProcess) -> None:
    # Few rounds, because local-only training sleeps for most of the time on a busy machine.
    study = msgspec.structs.replace(trainer.study, rounds=Rounds(last=2))
    trainer.approvals.add(study, "alice")
    trainer.node.set_idle_policy(studies={"line": study.digest})
    base = trainer.store_model(trainer.execute("first", study=study))
    trained = trainer.execute("train", base, study)
    evaluation = until(
        lambda: _evaluation_with_gain(trainer.node), "the site has compared the base with its local model", within_s=120
    )
    assert evaluation.gain is not None
    assert evaluation.gain.model == base
    assert evaluation.gain.alone is not None
    assert evaluation.answers[base] == evaluation.gain.own
    local_model = (trainer.directory / "own" / "line.safetensors").read_bytes()
    parameters = local_model[-24:]  # weights and bias of a line
    assert parameters not in trainer.node.updates.weights.require(trained.digest, "the submitted model")
    state = trainer.directory.parent
    assert [path.name for path in state.rglob("*") if path.is_file() and parameters in path.read_bytes()] == [
        "line.safetensors"
    ]


@pytest.mark.release
def test_long_local_only_training_yields_to_rounds_and_needs_approval(trainer: TrainerProcess) -> None:
    study = msgspec.structs.replace(
        trainer.study, rounds=Rounds(last=10_000_000), training=Training(learning_rate=1e-5)
    )
    trainer.approvals.add(study, "alice")
    trainer.node.set_idle_policy(studies={"line": study.digest})
    base = trainer.store_model(trainer.execute("first", study=study))
    attempt_marker = trainer.directory / "own" / "line.trying"
    for _ in range(3):
        assert trainer.execute("train", base, study).samples == 40
        until(attempt_marker.exists, "local-only training starts")
    child = trainer.task_pid
    ticks = _cpu_ticks(child)
    until(lambda: _cpu_ticks(child) > ticks + 20, "local-only training continues")
    assert attempt_marker.exists()
    trainer.approvals.remove(study)
    until(lambda: not Path(f"/proc/{child}").exists(), "the process with the code exits")


@pytest.mark.release
def test_large_model_reports_that_it_waits_and_is_personalized_when_idle(trainer: TrainerProcess) -> None:
    task = msgspec.structs.replace(trainer.study.task, options={"wide": True})
    study = msgspec.structs.replace(trainer.study, task=task, rounds=Rounds(last=1))
    trainer.approvals.add(study, "alice")
    trainer.node.set_idle_policy(studies={"line": study.digest}, is_idle=False)
    base = trainer.store_model(trainer.execute("first", study=study))
    trained = trainer.execute("train", base, study)
    gain = until(lambda: _evaluation_with_gain(trainer.node), "the trainer reports that it waits").gain
    assert gain == Gain(base, Counts.none(2).decode_like(trained.counts).metrics(), why=NEEDS_IDLE_CLUSTER)
    last = trainer.store_model(trained)
    trainer.execute("judge", last, study)
    assert [path.name for path in (trainer.directory / "own").iterdir() if path.suffix != ".tmp"] == ["line.json"]
    trainer.node.set_idle_policy(studies={"line": study.digest})
    until(lambda: trainer.node.evaluations.get("line").gain.own, "the local model is trained and compared")
    gain = trainer.node.evaluations.get("line").gain
    assert (gain.model, gain.why) == (last, "")


@pytest.mark.release
def test_site_can_turn_personalization_off(tmp_path: Path) -> None:
    trainer = TrainerProcess(tmp_path, Machine(personalization=False))
    trainer.approvals.add(trainer.study, "alice")
    with trainer.node, trainer.start() as process:
        try:
            trainer.node.set_idle_policy(studies={"line": trainer.study.digest})
            base = trainer.store_model(trainer.execute("first"))
            trainer.execute("train", base)
            trainer.execute("judge", base)
        finally:
            process.kill()
    assert trainer.node.evaluations.get("line").gain.why == TURNED_OFF
    assert not list(trainer.directory.glob("own/*"))


def _evaluation_with_gain(node: Node) -> LocalEvaluation | None:
    evaluation = node.evaluations.get("line")
    return evaluation if evaluation is not None and evaluation.gain is not None else None


def _cpu_ticks(process: int) -> int:
    """Return the CPU time that a process has used. Its rate would depend on the machine's load."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2].split()
    return int(fields[11]) + int(fields[12])


@pytest.mark.release
def test_spent_privacy_budget_blocks_training_but_not_evaluation(trainer: TrainerProcess) -> None:
    limited = msgspec.structs.replace(trainer.study, rounds=Rounds(last=1), privacy=Privacy("sealed", epsilon=8.0))
    trainer.approvals.add(limited, "alice")
    first = trainer.execute("first", study=limited)
    assert (first.classes, first.metrics) == (0, ())
    base = trainer.store_model(first)
    trained = trainer.execute("train", base, limited)
    assert 7 < trained.epsilon < 8
    child = trainer.task_pid
    with pytest.raises(PrivacyError, match="all 1 rounds are trained"):
        trainer.execute("train", base, limited)
    assert trainer.execute("judge", trainer.store_model(trained), limited).epsilon <= 8
    assert trainer.task_pid == child, "the task process was not restarted"


@pytest.mark.release
def test_missing_library_error_names_library_and_not_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['dp_accounting'] = None\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    trainer = TrainerProcess(tmp_path)
    limited = msgspec.structs.replace(trainer.study, rounds=Rounds(last=1), privacy=Privacy("sealed", epsilon=8.0))
    trainer.approvals.add(limited, "alice")
    message = "the library dp-accounting is not installed; install it in the Python environment of the trainer"
    with trainer.node, trainer.start() as process:
        try:
            with pytest.raises(OperatorError, match=f"^{message}$"):
                trainer.execute("first", study=limited)
        finally:
            process.kill()
    plan = ClusterPlan(
        nodes=1,
        base_port=free_ports(10),
        rounds=limited.rounds,
        privacy=Privacy("sealed", epsilon=8.0, trusted_sites=True),
    )
    [file] = create_cluster(tmp_path / "checked", plan)
    checked = subprocess.run(cli("check", "--config", file), capture_output=True, text=True, check=False)
    assert checked.returncode == 1
    assert message in checked.stderr
    assert "this site's data" not in checked.stderr


def test_task_that_cannot_be_created_has_its_traceback_only_in_the_log(trainer: TrainerProcess, tmp_path: Path) -> None:
    (tmp_path / "uncreatable.py").write_text("def make(data, options, cache):\n    return options['x']\n")
    study = Study("uncreatable", task=TaskSettings("uncreatable:make", code=code_digest("uncreatable:make", tmp_path)))
    trainer.approvals.add(study, "alice")
    with pytest.raises(OperatorError, match="KeyError") as raised:
        trainer.execute("first", study=study)
    assert "Traceback" not in str(raised.value)
    assert trainer.log.read_text().count('uncreatable.py", line 2') == 1


def test_task_that_fails_in_a_round_leaves_its_traceback_in_the_workspace(trainer: TrainerProcess, tmp_path) -> None:
    base = trainer.node.models.put(b"a model")
    (tmp_path / "failing.py").write_text("def make(data, options, cache):\n    return options['x']\n")
    study = Study("failing", task=TaskSettings("failing:make", code=code_digest("failing:make", tmp_path)))
    trainer.approvals.add(study, "alice")
    with pytest.raises(OperatorError, match="KeyError"):
        trainer.execute("train", base, study=study)

    content = (workspace_path(trainer.directory, study) / LATEST_FILE).read_bytes()
    assert '"failing.py", line 2' in msgspec.json.decode(content, type=StoredTraceback).text
