"""Learning rate sweep (Figures 5 and 6 of Behera et al.): loss and accuracy of the global model with Adam."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Literal

import msgspec
from msgspec import Struct

from appliance.common.ids import NodeName, Round, StudyName
from appliance.local.cluster import LocalCluster
from appliance.local.cluster_checks import fetch_statuses, most_complete_lineage, wait_until
from appliance.local.experiment.result import Chart, Line, ReportTable, Result
from appliance.local.experiment.runner import NODES, ExperimentRunner
from appliance.node.membership.cluster_init import ClusterPlan
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Aggregation, Delivery, Rounds, Training
from appliance.protocol.stored_texts import is_divergence
from appliance.sdk.client import NodeApi
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import UpdateView

LEARNING_RATES = (1e-5, 3e-5, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2, 3e-2, 1e-1)
BATCH_SIZE, DIGITS_EPOCHS = 64, 5
TIMEOUT_S, POLL_INTERVAL_S = 300.0, 0.1
DIVERGED = "diverged"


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
    plan = _plan(runner, rounds, Training(learning_rate=LEARNING_RATES[0], epochs=epochs, batch_size=BATCH_SIZE))
    trials = []
    with runner.running(runner.new_cluster(plan)) as cluster:
        api = NodeApi(cluster.nodes[0].config.state)
        for number, rate in enumerate(LEARNING_RATES):
            runner.reporter.step(f"learning rate {rate:g}", number, len(LEARNING_RATES))
            study = plan.study  # the first study starts automatically
            if number:
                training = msgspec.structs.replace(study.training, learning_rate=rate)
                study = msgspec.structs.replace(study, name=f"rate-{rate:g}", training=training)
                api.start_study(study, None)
            trial = _wait_for_trial(cluster, study.name, rate, rounds)
            if trial.diverged:
                api.submit_request(SetStudyState(study.name, "stop"))
            runner.reporter.log(f"learning rate {rate:g}: {_describe_trial(trial)}")
            trials.append(trial)
    return build_result(trials, rounds, epochs, is_mnist=runner.is_mnist)


def _describe_trial(trial: Trial) -> str:
    if trial.diverged:
        return "training diverged"
    return "accuracy {0.accuracy:.2%}, loss {0.loss:.4f}".format(trial.models[-1])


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

    def trial() -> Trial | None:
        reports = fetch_statuses(cluster.nodes)
        for status in reports:
            if status.update is not None:
                updates[status.update.round][status.node] = status.update
        views = [view for status in reports for view in status.studies if view.name == study]
        task_failed = any(view.absent_sites("task") for view in views)
        diverged = task_failed and any(is_divergence(fault) for status in reports for fault in status.faults)
        if not diverged and not any(view.state == "finished" for view in views):
            return None
        lineage = most_complete_lineage(node.lineage(study) for node in cluster.nodes)
        last_updates = updates[lineage[-1].round] if lineage and not diverged else {}
        return Trial(
            rate, [model for model in lineage if model.metrics is not None], list(last_updates.values()), diverged
        )

    return wait_until(trial, f"{rounds} rounds", TIMEOUT_S, POLL_INTERVAL_S)


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def build_result(trials: Sequence[Trial], rounds: int, epochs: int, *, is_mnist: bool) -> Result:
    """Summarize the sweep."""
    data = "MNIST" if is_mnist else "the bundled digits"
    converged = [trial for trial in trials if not trial.diverged]
    best = max(converged, key=lambda trial: trial.models[-1].accuracy)
    lowest_loss = min(converged, key=lambda trial: trial.models[-1].loss)
    has_interior_optimum = trials[0].rate < best.rate < trials[-1].rate
    return Result(
        name="learning-rate",
        title="Figures 5 and 6: loss and accuracy against the learning rate",
        method=[
            f"For each learning rate, five node processes train the same initial model on {data} in a separate "
            f"study, each node on its fifth of the training images, for {rounds} rounds of {epochs} "
            f"epoch{'s' if epochs > 1 else ''} (Adam with its state reset every round, batch size {BATCH_SIZE}). "
            "Metrics are reported for the committed global model, and as the mean over its five updates. Each node "
            "evaluates models on its own fifth of the held-out images.",
            "Only the axes of the paper's Figures 5 and 6 are known here, so there are no values to compare with.",
        ],
        findings=[
            f"The best accuracy after {rounds} rounds is {best.models[-1].accuracy:.2%}, at learning rate "
            f"{best.rate:g}; the lowest loss is {lowest_loss.models[-1].loss:.4f}, at {lowest_loss.rate:g}.",
            f"At the ends of the sweep: {_outcome(trials[0])} at {trials[0].rate:g}, {_outcome(trials[-1])} at "
            f"{trials[-1].rate:g}." + ("" if has_interior_optimum else " NOT shown: an optimum between them."),
        ],
        reached=has_interior_optimum,
        settings={
            "data": "mnist" if is_mnist else "digits",
            "rounds": rounds,
            "epochs": epochs,
            "batch_size": BATCH_SIZE,
        },
        rows=[
            {
                "learning_rate": trial.rate,
                "round": model.version,
                "accuracy": model.accuracy,
                "loss": model.loss,
                "updates": model.updates,
                "participants_accuracy": _participant_mean(trial, "accuracy") if model.version == rounds else None,
                "participants_loss": _participant_mean(trial, "loss") if model.version == rounds else None,
            }
            for trial in trials
            for model in trial.models
        ],
        tables=[_table(trials, rounds)],
        figures=[_chart(trials, rounds, "loss", data), _chart(trials, rounds, "accuracy", data)],
    )


def _participant_mean(trial: Trial, metric: Literal["accuracy", "loss"]) -> float | None:
    """Return the mean of a metric over the last round's updates, or None if no update was observed."""
    values = [getattr(update, metric) for update in trial.updates]
    return sum(values) / len(values) if values else None


def _outcome(trial: Trial) -> str:
    return DIVERGED if trial.diverged else f"{trial.models[-1].accuracy:.2%}"


def _model_at_round(trial: Trial, round_: int) -> LineageEntry | None:
    return trial.models[round_] if round_ < len(trial.models) else None


def _table(trials: Sequence[Trial], rounds: int) -> ReportTable:
    def row(trial: Trial) -> tuple[str, ...]:
        model = _model_at_round(trial, rounds)
        loss, accuracy = _participant_mean(trial, "loss"), _participant_mean(trial, "accuracy")
        return (
            f"{trial.rate:g}",
            DIVERGED if model is None else f"{model.loss:.4f}",
            DIVERGED if model is None else f"{model.accuracy:.2%}",
            "" if loss is None else f"{loss:.4f}",
            "" if accuracy is None else f"{accuracy:.2%}",
        )

    headings = "learning rate", "global: loss", "accuracy", "participants: loss", "accuracy"
    return ReportTable(f"Round {rounds} by learning rate", headings, [row(trial) for trial in trials])


def _chart(trials: Sequence[Trial], rounds: int, metric: Literal["accuracy", "loss"], data: str) -> Chart:
    rates = [trial.rate for trial in trials]
    is_loss = metric == "loss"

    def scale(value: float | None) -> float | None:
        return value if value is None or is_loss else 100 * value

    def series(round_: int) -> list[float | None]:
        models = [_model_at_round(trial, round_) for trial in trials]
        return [None if model is None else scale(getattr(model, metric)) for model in models]

    return Chart(
        name=f"learning-rate-{metric}",
        title=f"Figure {5 if is_loss else 6}: {metric} against the learning rate, {data}",
        x_label="learning rate (Adam)",
        y_label="loss (mean cross entropy)" if is_loss else "accuracy, %",
        lines=[
            Line(f"global, round {rounds}", rates, series(rounds)),
            Line(f"participants, round {rounds}", rates, [scale(_participant_mean(trial, metric)) for trial in trials]),
            *([Line("global, round 1", rates, series(1))] if rounds > 1 else []),
        ],
        log_x=True,
        log_y=is_loss,
    )
