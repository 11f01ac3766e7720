"""Table I: five participants train from one global model, and the aggregate of their updates is better than each."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.ids import NodeName
from appliance.common.settings import Rounds, Training
from appliance.config.cluster_init import ClusterPlan
from appliance.local import paper_results
from appliance.local.cluster import LocalCluster
from appliance.local.cluster_checks import statuses, until
from appliance.local.experiment.pretraining import starting_model
from appliance.local.experiment.result import Chart, Line, ReportTable, Result
from appliance.local.experiment.runner import NODES, ExperimentRunner
from appliance.local.experiment.statistics import Spread
from appliance.operator.views import LineageEntry, UpdateView

WITHIN_S = 300.0
COMPARABLE = (0.94, 0.95)
"""The gain is compared with the paper's only for local accuracies in this range: worse local models gain more."""


class Settings(Struct, frozen=True):
    """The training of the participants, and of the model that they start from.

    Attributes:
        shards: how many equal parts the training images are cut into; each participant has one part.
        start_shards: the same for the starting model, which is trained on the last part.
    """

    shards: int
    training: Training
    start_shards: int
    start_training: Training


# Chosen from some twenty settings, with other seeds (100 to 102) than the reported ones.
MNIST = Settings(
    shards=6,
    training=Training(epochs=3, batch_size=64, learning_rate=1.5e-3),
    start_shards=20,
    start_training=Training(learning_rate=3e-4),
)
DIGITS = Settings(
    shards=6,
    training=Training(epochs=5, batch_size=16, learning_rate=1e-3),
    start_shards=6,
    start_training=Training(batch_size=16, learning_rate=3e-4),
)


class Run(Struct, frozen=True):
    """The results of one seed: the starting model, each participant's update, and the aggregated model."""

    seed: int
    start: LineageEntry
    updates: dict[NodeName, UpdateView]
    aggregated: LineageEntry

    @property
    def accuracy(self) -> float:
        """The participants' mean accuracy."""
        return sum(update.accuracy for update in self.updates.values()) / len(self.updates)

    @property
    def loss(self) -> float:
        """The participants' mean loss."""
        return sum(update.loss for update in self.updates.values()) / len(self.updates)

    @property
    def gain(self) -> float:
        """The aggregated model's accuracy minus the participants' mean accuracy."""
        return self.aggregated.accuracy - self.accuracy


def table_one(laboratory: ExperimentRunner, seeds: int) -> Result:
    """Run the experiment once for each seed from 0. Raises OperatorError."""
    settings = MNIST if laboratory.is_mnist else DIGITS
    runs = []
    for seed in range(seeds):
        laboratory.reporter.step(f"seed {seed}: a starting model", seed, seeds)
        start = _start(laboratory, settings, seed)
        laboratory.reporter.step(f"seed {seed}: five participants", seed, seeds)
        run = _run(laboratory, settings, seed, start)
        laboratory.reporter.say(
            f"seed {seed}: start {run.start.accuracy:.2%}, participants {run.accuracy:.2%}, "
            f"aggregated {run.aggregated.accuracy:.2%}"
        )
        runs.append(run)
    return result_of(runs, settings, is_mnist=laboratory.is_mnist)


def _start(laboratory: ExperimentRunner, settings: Settings, seed: int) -> Path:
    last = laboratory.shards(first=settings.start_shards - 1, of=settings.start_shards, seed=seed)
    return starting_model(laboratory, last, msgspec.structs.replace(settings.start_training, seed=seed))


def _run(laboratory: ExperimentRunner, settings: Settings, seed: int, start: Path) -> Run:
    training = msgspec.structs.replace(settings.training, seed=seed)
    plan = ClusterPlan(
        nodes=NODES,
        data=laboratory.shards(first=0, of=settings.shards, seed=seed),
        training=training,
        initial=start,
        rounds=Rounds(last=1, quorum=NODES),
    )
    with laboratory.running(laboratory.new_cluster(plan)) as cluster:
        updates = until(lambda: _updates(cluster), "all updates", WITHIN_S)
        begun, aggregated = until(lambda: _judged(cluster), "the aggregated model to be judged", WITHIN_S)
    return Run(seed, begun, updates, aggregated)


def _judged(cluster: LocalCluster) -> list[LineageEntry] | None:
    """Return the starting model and the aggregated one once the sites have judged both."""
    models = cluster.nodes[0].lineage()
    return models if len(models) == 2 and models[1].metrics is not None else None


def _updates(cluster: LocalCluster) -> dict[NodeName, UpdateView] | None:
    """Return every participant's update, once all are finished."""
    seen = statuses(cluster.nodes)
    updates = {status.node: status.update for status in seen if status.update is not None and status.update.round == 1}
    return updates if len(updates) == NODES else None


# --- what it means (pure) ---------------------------------------------------------------------------------------------


def result_of(runs: Sequence[Run], settings: Settings, *, is_mnist: bool) -> Result:
    """Return the result of all seeds."""
    accuracy, gain = Spread.of([run.aggregated.accuracy for run in runs]), Spread.of([run.gain for run in runs])
    local = Spread.of([run.accuracy for run in runs])
    return Result(
        name="table1",
        title="Table I: participants and aggregated model",
        method=_method(runs, settings, is_mnist=is_mnist),
        findings=_findings(accuracy, local, gain, is_mnist=is_mnist),
        reached=gain.mean > 0 and (not is_mnist or _as_the_paper(accuracy, local, gain)),
        settings={
            "data": "mnist" if is_mnist else "digits",
            "seeds": len(runs),
            "images_each": next(iter(runs[0].updates.values())).samples,
            "shards": settings.shards,
            "epochs": settings.training.epochs,
            "batch_size": settings.training.batch_size,
            "learning_rate": settings.training.learning_rate,
            "start_shards": settings.start_shards,
            "start_batch_size": settings.start_training.batch_size,
            "start_learning_rate": settings.start_training.learning_rate,
        },
        rows=[row for run in runs for row in _rows(run)],
        tables=[_table(runs)],
        figures=[_chart(runs, is_mnist=is_mnist)],
    )


def _as_the_paper(accuracy: Spread, local: Spread, gain: Spread) -> bool:
    """Tell whether all of the paper's values are reached, with the paper's rounding."""
    aims = round(accuracy.mean, 4) >= paper_results.AGGREGATED_ACCURACY and round(gain.mean, 4) >= round(
        paper_results.GAIN, 4
    )
    return aims and COMPARABLE[0] <= local.mean <= COMPARABLE[1]


def _method(runs: Sequence[Run], settings: Settings, *, is_mnist: bool) -> list[str]:
    training, start = settings.training, settings.start_training
    images = next(iter(runs[0].updates.values())).samples
    what = "MNIST" if is_mnist else "the embedded digits, not MNIST: compare the shape, not the figures"
    return [
        f"Data: {what}. Split, initial weights and order of the images depend on the seed (0 to {len(runs) - 1}). Each "
        f"node judges models on its own part, one of {settings.shards}, of the {'10,000' if is_mnist else '360'} "
        "held-out images.",
        f"The starting model: a fresh network is trained by itself on the last of {settings.start_shards} equal parts "
        f"of the training images (Adam, learning rate {start.learning_rate:g}, batches of {start.batch_size}), a round "
        f"a pass, until it passes {paper_results.INITIAL_ACCURACY:.2%}. It becomes version 0 of the cluster "
        "(initial).",
        f"Then one round of {NODES} node processes: each trains on {images:,} images of its own, none of them the "
        f"starting model's, for {training.epochs} epochs (Adam, learning rate {training.learning_rate:g}, batches of "
        f"{training.batch_size}); the leader averages the five updates (FedAvg).",
        "The paper does not say how many images and epochs and which batches it used, nor over what its losses are "
        "summed: they can't be compared with ours, mean cross entropy. "
        + (
            "Our settings were chosen on other seeds (100 to 102) than those reported, by the same images."
            if is_mnist
            else ""
        ),
    ]


def _findings(accuracy: Spread, local: Spread, gain: Spread, *, is_mnist: bool) -> list[str]:
    seeds = f"mean of {accuracy.count} seed{'s' if accuracy.count > 1 else ''}"
    findings = [
        f"The aggregated model has {accuracy.mean:.2%} ({seeds}, from {accuracy.least:.2%} to {accuracy.most:.2%}); "
        f"paper: {paper_results.AGGREGATED_ACCURACY:.2%}.",
        f"That is {_points(gain.mean)} points more than its participants have in the mean ({local.mean:.2%}); paper: "
        f"{_points(paper_results.GAIN)} points, at {paper_results.PARTICIPANTS_MEAN:.2%}.",
    ]
    if not is_mnist:
        return [*findings, "These are the embedded digits, not MNIST: compare the shape, not the figures."]
    reached = _as_the_paper(accuracy, local, gain)
    aim = f"at least the paper's accuracy and gain, with local models of {COMPARABLE[0]:.0%} to {COMPARABLE[1]:.0%}"
    return [*findings, f"The aim, {aim}, is {'' if reached else 'NOT '}reached."]


def _rows(run: Run) -> list[dict[str, str | int | float | None]]:
    def row(model: str, samples: int, accuracy: float, loss: float) -> dict[str, str | int | float | None]:
        return {"seed": run.seed, "model": model, "samples": samples, "accuracy": accuracy, "loss": loss}

    return [
        row("start", 0, run.start.accuracy, run.start.loss),
        *(row(name, update.samples, update.accuracy, update.loss) for name, update in sorted(run.updates.items())),
        row("aggregated", run.aggregated.samples, run.aggregated.accuracy, run.aggregated.loss),
    ]


def _table(runs: Sequence[Run]) -> ReportTable:
    def row(model: str, accuracies: list[float], losses: list[float], *papers: str) -> tuple[str, ...]:
        accuracy, loss = Spread.of(accuracies), Spread.of(losses)
        cells = f"{accuracy.mean:.2%}", _points(accuracy.deviation), f"{loss.mean:.4f}", f"{loss.deviation:.4f}"
        return (model, *cells, *papers)

    names = sorted(runs[0].updates)
    participants = [
        row(
            name,
            [run.updates[name].accuracy for run in runs],
            [run.updates[name].loss for run in runs],
            f"{theirs:.2%}",
            "",
        )
        for name, theirs in zip(names, paper_results.PARTICIPANTS, strict=True)
    ]
    gain = Spread.of([run.gain for run in runs])
    return ReportTable(
        f"Table I, mean of {len(runs)} seeds",
        ("model", "accuracy", "± sd", "loss", "± sd", "paper", "loss"),
        [
            row(
                "initial global model",
                [run.start.accuracy for run in runs],
                [run.start.loss for run in runs],
                f"{paper_results.INITIAL_ACCURACY:.2%}",
                f"{paper_results.INITIAL_LOSS}",
            ),
            *participants,
            row(
                "participants, mean",
                [run.accuracy for run in runs],
                [run.loss for run in runs],
                f"{paper_results.PARTICIPANTS_MEAN:.2%}",
                "",
            ),
            row(
                "aggregated",
                [run.aggregated.accuracy for run in runs],
                [run.aggregated.loss for run in runs],
                f"{paper_results.AGGREGATED_ACCURACY:.2%}",
                f"{paper_results.AGGREGATED_LOSS}",
            ),
            ("gain, points", _points(gain.mean), _points(gain.deviation), "", "", _points(paper_results.GAIN), ""),
        ],
    )


def _points(share: float) -> str:
    """Return a difference of accuracies in percentage points."""
    return f"{100 * share:.2f}"


def _chart(runs: Sequence[Run], *, is_mnist: bool) -> Chart:
    seeds = [run.seed for run in runs]
    each = [(run.seed, update.accuracy) for run in runs for update in run.updates.values()]
    references = {
        "paper: initial": 100 * paper_results.INITIAL_ACCURACY,
        "paper: participants, mean": 100 * paper_results.PARTICIPANTS_MEAN,
        "paper: aggregated": 100 * paper_results.AGGREGATED_ACCURACY,
    }
    return Chart(
        name="table1",
        title=f"Table I on {'MNIST' if is_mnist else 'the embedded digits'}",
        x_label="seed",
        y_label="accuracy on held-out images, %",
        lines=[
            Line("aggregated", seeds, [100 * run.aggregated.accuracy for run in runs], joined=False),
            Line("participants", [seed for seed, _ in each], [100 * accuracy for _, accuracy in each], joined=False),
            Line("initial", seeds, [100 * run.start.accuracy for run in runs], joined=False),
        ],
        references=references if is_mnist else {},
    )
