"""Learning rate sweep (Figures 5 and 6 of Behera et al.): loss and accuracy of the global model with Adam."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Literal

import msgspec
from msgspec import Struct

from appliance.common.errors import TRAINING_DIVERGED
from appliance.common.ids import NodeName, Round, StudyName
from appliance.demo.cluster import LocalCluster
from appliance.demo.cluster_checks import fetch_statuses, most_complete_lineage, wait_until
from appliance.demo.experiment.result import Cell, Chart, Line, ReportTable, Result
from appliance.demo.experiment.runner import NODES, ExperimentRunner
from appliance.node.membership.cluster_init import ClusterPlan
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Aggregation, Delivery, Rounds, Training
from appliance.sdk.client import NodeApi
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import UpdateView

LEARNING_RATES = (1e-5, 3e-5, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2, 3e-2, 1e-1)
BATCH_SIZE = 64
DIGITS_EPOCHS = 5
TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.1
DIVERGED = "diverged"

_Metric = Literal["accuracy", "loss"]


class Trial(Struct, frozen=True):
    """Results for one learning rate.

    Attributes:
        models: the global model of each round, starting with the untrained initial model.
        updates: the sites' updates that were observed in the last round.
        diverged: whether the nodes reported that training diverged. If so, ``models`` ends before that round.
    """

    rate: float
    models: list[LineageEntry]
    updates: list[UpdateView]
    diverged: bool


def learning_rate(runner: ExperimentRunner, rounds: int) -> Result:
    """Train from scratch on five nodes, with one study per learning rate. Raises OperatorError."""
    epochs = 1 if runner.is_mnist else DIGITS_EPOCHS
    first_training = Training(learning_rate=LEARNING_RATES[0], epochs=epochs, batch_size=BATCH_SIZE)
    plan = _plan(runner, rounds, first_training)

    trials = []
    with runner.running(runner.new_cluster(plan)) as cluster:
        api = NodeApi(cluster.nodes[0].config.state)
        for number, rate in enumerate(LEARNING_RATES):
            runner.reporter.step(f"learning rate {rate:g}", number, len(LEARNING_RATES))
            study = plan.study  # the first study starts automatically
            if number > 0:
                training = msgspec.structs.replace(study.training, learning_rate=rate)
                study = msgspec.structs.replace(study, name=f"rate-{rate:g}", training=training)
                api.start_study(study, initial=None)

            trial = _wait_for_trial(cluster, study.name, rate, rounds)
            if trial.diverged:
                api.submit_request(SetStudyState(study=study.name, to="stop"))
            runner.reporter.log(f"learning rate {rate:g}: {_describe_trial(trial)}")
            trials.append(trial)
    return build_result(trials, rounds, epochs, is_mnist=runner.is_mnist)


def _describe_trial(trial: Trial) -> str:
    if trial.diverged:
        return "training diverged"
    last = trial.models[-1]
    return f"accuracy {last.accuracy:.2%}, loss {last.loss:.4f}"


def _plan(runner: ExperimentRunner, rounds: int, training: Training) -> ClusterPlan:
    return ClusterPlan(
        nodes=NODES,
        data=runner.data,
        training=training,
        rounds=Rounds(last=rounds, quorum=NODES, interval_s=0.0),
        # Disable rollback, so that the effect of too high a learning rate stays visible.
        aggregation=Aggregation(most_drop=1.0),
        delivery=Delivery(window_s=0.2),
    )


def _wait_for_trial(cluster: LocalCluster, study: StudyName, rate: float, rounds: int) -> Trial:
    """Wait until the study finishes or training diverges."""
    updates: dict[Round, dict[NodeName, UpdateView]] = defaultdict(dict)

    def finished_trial() -> Trial | None:
        views = []
        failure_kinds = set()
        for status in fetch_statuses(cluster.nodes):
            if status.update is not None:
                updates[status.update.round][status.node] = status.update
            views += [view for view in status.studies if view.name == study]
            failure_kinds.add(status.failure_kinds.get(study))

        task_failed = any(view.absent_sites("task") for view in views)
        diverged = task_failed and TRAINING_DIVERGED in failure_kinds
        is_finished = any(view.state == "finished" for view in views)
        if not diverged and not is_finished:
            return None

        lineage = most_complete_lineage(node.lineage(study) for node in cluster.nodes)
        evaluated = [model for model in lineage if model.metrics is not None]
        last_updates = []
        if lineage and not diverged:
            last_round = lineage[-1].round
            last_updates = list(updates[last_round].values())
        return Trial(rate=rate, models=evaluated, updates=last_updates, diverged=diverged)

    return wait_until(finished_trial, f"{rounds} rounds", TIMEOUT_S, POLL_INTERVAL_S)


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def build_result(trials: Sequence[Trial], rounds: int, epochs: int, *, is_mnist: bool) -> Result:
    """Summarize the sweep."""
    data = "MNIST" if is_mnist else "the bundled digits"
    converged = [trial for trial in trials if not trial.diverged]
    best = max(converged, key=lambda trial: trial.models[-1].accuracy)
    lowest_loss = min(converged, key=lambda trial: trial.models[-1].loss)

    first = trials[0]
    last = trials[-1]
    has_interior_optimum = first.rate < best.rate < last.rate
    ends = f"At the ends of the sweep: {_outcome(first)} at {first.rate:g}, {_outcome(last)} at {last.rate:g}."
    if not has_interior_optimum:
        ends += " NOT shown: an optimum between them."

    epoch_noun = "epochs" if epochs > 1 else "epoch"
    return Result(
        name="learning-rate",
        title="Figures 5 and 6: loss and accuracy against the learning rate",
        method=[
            f"For each learning rate, five node processes train the same initial model on {data} in a separate "
            f"study, each node on its fifth of the training images, for {rounds} rounds of {epochs} "
            f"{epoch_noun} (Adam with its state reset every round, batch size {BATCH_SIZE}). "
            "Metrics are reported for the committed global model, and as the mean over its five updates. Each node "
            "evaluates models on its own fifth of the held-out images.",
            "Only the axes of the paper's Figures 5 and 6 are known here, so there are no values to compare with.",
        ],
        findings=[
            f"The best accuracy after {rounds} rounds is {best.models[-1].accuracy:.2%}, at learning rate "
            f"{best.rate:g}; the lowest loss is {lowest_loss.models[-1].loss:.4f}, at {lowest_loss.rate:g}.",
            ends,
        ],
        reached=has_interior_optimum,
        settings={
            "data": "mnist" if is_mnist else "digits",
            "rounds": rounds,
            "epochs": epochs,
            "batch_size": BATCH_SIZE,
        },
        rows=list(_rows(trials, rounds)),
        tables=[_table(trials, rounds)],
        figures=[_chart(trials, rounds, "loss", data), _chart(trials, rounds, "accuracy", data)],
    )


def _rows(trials: Sequence[Trial], rounds: int) -> Iterator[dict[str, Cell]]:
    for trial in trials:
        for model in trial.models:
            is_last = model.version == rounds
            yield {
                "learning_rate": trial.rate,
                "round": model.version,
                "accuracy": model.accuracy,
                "loss": model.loss,
                "updates": model.updates,
                "participants_accuracy": _participant_mean(trial, "accuracy") if is_last else None,
                "participants_loss": _participant_mean(trial, "loss") if is_last else None,
            }


def _metric_value(model: LineageEntry | UpdateView, metric: _Metric) -> float:
    return model.loss if metric == "loss" else model.accuracy


def _participant_mean(trial: Trial, metric: _Metric) -> float | None:
    """Return the mean of a metric over the last round's updates, or None if no update was observed."""
    values = [_metric_value(update, metric) for update in trial.updates]
    return sum(values) / len(values) if values else None


def _outcome(trial: Trial) -> str:
    return DIVERGED if trial.diverged else f"{trial.models[-1].accuracy:.2%}"


def _model_at_round(trial: Trial, round_: int) -> LineageEntry | None:
    return trial.models[round_] if round_ < len(trial.models) else None


def _table(trials: Sequence[Trial], rounds: int) -> ReportTable:
    def row(trial: Trial) -> tuple[str, ...]:
        model = _model_at_round(trial, rounds)
        global_loss = DIVERGED if model is None else f"{model.loss:.4f}"
        global_accuracy = DIVERGED if model is None else f"{model.accuracy:.2%}"

        loss = _participant_mean(trial, "loss")
        accuracy = _participant_mean(trial, "accuracy")
        local_loss = "" if loss is None else f"{loss:.4f}"
        local_accuracy = "" if accuracy is None else f"{accuracy:.2%}"
        return f"{trial.rate:g}", global_loss, global_accuracy, local_loss, local_accuracy

    headings = "learning rate", "global: loss", "accuracy", "participants: loss", "accuracy"
    return ReportTable(
        title=f"Round {rounds} by learning rate", headings=headings, rows=[row(trial) for trial in trials]
    )


def _chart(trials: Sequence[Trial], rounds: int, metric: _Metric, data: str) -> Chart:
    rates = [trial.rate for trial in trials]
    is_loss = metric == "loss"

    def scale(value: float | None) -> float | None:
        if value is None:
            return None
        return value if is_loss else 100 * value

    def global_value(trial: Trial, round_: int) -> float | None:
        model = _model_at_round(trial, round_)
        if model is None:
            return None
        return scale(_metric_value(model, metric))

    last_values = [global_value(trial, rounds) for trial in trials]
    participant_values = [scale(_participant_mean(trial, metric)) for trial in trials]
    lines = [
        Line(label=f"global, round {rounds}", x=rates, y=last_values),
        Line(label=f"participants, round {rounds}", x=rates, y=participant_values),
    ]
    if rounds > 1:
        first_values = [global_value(trial, round_=1) for trial in trials]
        lines.append(Line(label="global, round 1", x=rates, y=first_values))

    figure_number = 5 if is_loss else 6
    return Chart(
        name=f"learning-rate-{metric}",
        title=f"Figure {figure_number}: {metric} against the learning rate, {data}",
        x_label="learning rate (Adam)",
        y_label="loss (mean cross entropy)" if is_loss else "accuracy, %",
        lines=lines,
        log_x=True,
        log_y=is_loss,
    )
