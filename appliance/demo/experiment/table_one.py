"""Table I of Behera et al.: five participants train from one global model, and the aggregate outperforms each."""

from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from appliance.common.ids import NodeName
from appliance.demo import paper_results
from appliance.demo.cluster import LocalCluster
from appliance.demo.cluster_checks import fetch_statuses, wait_until
from appliance.demo.experiment.pretraining import pretrain_initial_model
from appliance.demo.experiment.result import Cell, Chart, Line, ReportTable, Result
from appliance.demo.experiment.runner import NODES, ExperimentRunner
from appliance.demo.experiment.statistics import SummaryStats
from appliance.node.membership.cluster_init import ClusterPlan
from appliance.protocol.settings import Rounds, Training
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import UpdateView

TIMEOUT_S = 300.0
COMPARABLE_ACCURACY_RANGE = (0.94, 0.95)
"""The participants' mean accuracy must be in this range to compare with Behera et al.: weaker models gain more."""


class Settings(Struct, frozen=True):
    """Hyperparameters for the participants and for pretraining the initial model.

    Attributes:
        shards: the number of equal shards of the training images. Each participant gets one.
        training: the participants' hyperparameters.
        start_shards: the number of shards into which the images are split for pretraining, which uses the last one.
        start_training: the hyperparameters for pretraining.
    """

    shards: int
    training: Training
    start_shards: int
    start_training: Training


# Selected from about twenty configurations, on different seeds (100 to 102) from the reported ones.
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
    """Results for one seed: the initial model (``start``), each participant's update, and the aggregated model."""

    seed: int
    start: LineageEntry
    updates: dict[NodeName, UpdateView]
    aggregated: LineageEntry

    @property
    def images_per_participant(self) -> int:
        """The number of training images of the first participant. The participants' shards are equal."""
        updates = list(self.updates.values())
        return updates[0].samples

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


def table_one(runner: ExperimentRunner, seeds: int) -> Result:
    """Run the experiment for seeds 0 to ``seeds`` - 1. Raises OperatorError."""
    settings = MNIST if runner.is_mnist else DIGITS
    runs = []
    for seed in range(seeds):
        runner.reporter.step(f"seed {seed}: pretraining", seed, seeds)
        start = _pretrain(runner, settings, seed)

        runner.reporter.step(f"seed {seed}: five participants", seed, seeds)
        run = _run_seed(runner, settings, seed, start)
        runner.reporter.log(
            f"seed {seed}: initial {run.start.accuracy:.2%}, participants {run.accuracy:.2%}, "
            f"aggregated {run.aggregated.accuracy:.2%}"
        )
        runs.append(run)
    return build_result(runs, settings, is_mnist=runner.is_mnist)


def _pretrain(runner: ExperimentRunner, settings: Settings, seed: int) -> Path:
    last_shard = replace(runner.data, shard=settings.start_shards - 1, shards=settings.start_shards, seed=seed)
    return pretrain_initial_model(runner, last_shard, replace(settings.start_training, seed=seed))


def _run_seed(runner: ExperimentRunner, settings: Settings, seed: int, start: Path) -> Run:
    training = replace(settings.training, seed=seed)
    plan = ClusterPlan(
        nodes=NODES,
        data=replace(runner.data, shard=0, shards=settings.shards, seed=seed),
        training=training,
        initial=start,
        rounds=Rounds(last=1, quorum=NODES),
    )

    with runner.running(runner.new_cluster(plan)) as cluster:
        updates = wait_until(lambda: _collect_updates(cluster), "all updates", TIMEOUT_S)
        initial, aggregated = wait_until(
            lambda: _evaluated_models(cluster), "the aggregated model to be evaluated", TIMEOUT_S
        )
    return Run(seed=seed, start=initial, updates=updates, aggregated=aggregated)


def _evaluated_models(cluster: LocalCluster) -> list[LineageEntry] | None:
    """Return the initial and the aggregated model once the sites have evaluated both."""
    models = cluster.nodes[0].lineage()
    if len(models) != 2:
        return None
    _, aggregated = models
    return None if aggregated.metrics is None else models


def _collect_updates(cluster: LocalCluster) -> dict[NodeName, UpdateView] | None:
    """Return every participant's update once all have finished training."""
    updates = {}
    for status in fetch_statuses(cluster.nodes):
        if status.update is not None and status.update.study_round == 1:
            updates[status.node] = status.update
    return updates if len(updates) == NODES else None


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def build_result(runs: Sequence[Run], settings: Settings, *, is_mnist: bool) -> Result:
    """Summarize the runs of all seeds."""
    accuracy = SummaryStats.from_values([run.aggregated.accuracy for run in runs])
    gain = SummaryStats.from_values([run.gain for run in runs])
    local = SummaryStats.from_values([run.accuracy for run in runs])

    reached = gain.mean > 0
    if is_mnist and not _matches_paper(accuracy, local, gain):
        reached = False

    rows = []
    for run in runs:
        rows += _rows(run)

    return Result(
        name="table1",
        title="Table I: participants and aggregated model",
        method=_method(runs, settings, is_mnist=is_mnist),
        findings=_findings(accuracy, local, gain, is_mnist=is_mnist),
        reached=reached,
        settings={
            "data": "mnist" if is_mnist else "digits",
            "seeds": len(runs),
            "images_each": runs[0].images_per_participant,
            "shards": settings.shards,
            "epochs": settings.training.epochs,
            "batch_size": settings.training.batch_size,
            "learning_rate": settings.training.learning_rate,
            "start_shards": settings.start_shards,
            "start_batch_size": settings.start_training.batch_size,
            "start_learning_rate": settings.start_training.learning_rate,
        },
        rows=rows,
        tables=[_table(runs, gain)],
        figures=[_chart(runs, is_mnist=is_mnist)],
    )


def _matches_paper(accuracy: SummaryStats, local: SummaryStats, gain: SummaryStats) -> bool:
    """Return whether the results match or exceed those of Behera et al., when rounded to the same precision."""
    meets_accuracy = round(accuracy.mean, 4) >= paper_results.AGGREGATED_ACCURACY
    meets_gain = round(gain.mean, 4) >= round(paper_results.GAIN, 4)
    lowest, highest = COMPARABLE_ACCURACY_RANGE
    is_comparable = lowest <= local.mean <= highest
    return meets_accuracy and meets_gain and is_comparable


def _method(runs: Sequence[Run], settings: Settings, *, is_mnist: bool) -> list[str]:
    training = settings.training
    start = settings.start_training
    images = runs[0].images_per_participant
    last_seed = len(runs) - 1

    if is_mnist:
        dataset = "MNIST"
        validation_images = "10,000"
        tuning_note = "Our hyperparameters were selected on different seeds (100 to 102), using the same images."
    else:
        dataset = "the bundled digits, not MNIST: compare the trend, not the values"
        validation_images = "360"
        tuning_note = ""

    return [
        f"Data: {dataset}. The split, initial weights and image order depend on the seed (0 to {last_seed}). Each "
        f"node evaluates models on its own shard, one of {settings.shards}, of the {validation_images} "
        "held-out images.",
        f"Initial model: a new network is pretrained on the last of {settings.start_shards} equal shards of the "
        f"training images (Adam, learning rate {start.learning_rate:g}, batch size {start.batch_size}), one epoch at "
        f"a time, until it reaches {paper_results.INITIAL_ACCURACY:.2%}. It becomes version 0 of the study (key "
        "initial).",
        f"Then {NODES} node processes run one round: each trains on its own {images:,} images, disjoint from the "
        f"pretraining data, for {training.epochs} epochs (Adam, learning rate {training.learning_rate:g}, batch size "
        f"{training.batch_size}), and the leader averages the five updates (FedAvg).",
        "The paper does not state its number of images, epochs or batch size, nor how its losses are summed, so they "
        f"can't be compared with ours, which are mean cross entropy. {tuning_note}",
    ]


def _findings(accuracy: SummaryStats, local: SummaryStats, gain: SummaryStats, *, is_mnist: bool) -> list[str]:
    noun = "seeds" if accuracy.count > 1 else "seed"
    seeds = f"mean of {accuracy.count} {noun}"
    findings = [
        f"The aggregated model reaches {accuracy.mean:.2%} ({seeds}, from {accuracy.least:.2%} to "
        f"{accuracy.most:.2%}); paper: {paper_results.AGGREGATED_ACCURACY:.2%}.",
        f"That is {_format_points(gain.mean)} points above the participants' mean ({local.mean:.2%}); paper: "
        f"{_format_points(paper_results.GAIN)} points, at {paper_results.PARTICIPANTS_MEAN:.2%}.",
    ]
    if not is_mnist:
        return [*findings, "These are the bundled digits, not MNIST: compare the trend, not the values."]

    lowest, highest = COMPARABLE_ACCURACY_RANGE
    target = f"at least the paper's accuracy and gain, with local models of {lowest:.0%} to {highest:.0%}"
    verdict = "reached" if _matches_paper(accuracy, local, gain) else "NOT reached"
    return [*findings, f"The target, {target}, is {verdict}."]


def _rows(run: Run) -> list[dict[str, Cell]]:
    def row(model: str, samples: int, accuracy: float, loss: float) -> dict[str, Cell]:
        return {"seed": run.seed, "model": model, "samples": samples, "accuracy": accuracy, "loss": loss}

    rows = [row("start", samples=0, accuracy=run.start.accuracy, loss=run.start.loss)]
    for name, update in sorted(run.updates.items()):
        rows.append(row(name, update.samples, update.accuracy, update.loss))
    rows.append(row("aggregated", run.aggregated.samples, run.aggregated.accuracy, run.aggregated.loss))
    return rows


def _table(runs: Sequence[Run], gain: SummaryStats) -> ReportTable:
    def row(
        model: str, by_seed: Sequence[Run | LineageEntry | UpdateView], paper_accuracy: float, paper_loss: str = ""
    ) -> tuple[str, ...]:
        accuracy = SummaryStats.from_values([result.accuracy for result in by_seed])
        loss = SummaryStats.from_values([result.loss for result in by_seed])
        cells = f"{accuracy.mean:.2%}", _format_points(accuracy.deviation), f"{loss.mean:.4f}", f"{loss.deviation:.4f}"
        return (model, *cells, f"{paper_accuracy:.2%}", paper_loss)

    participants = []
    names = sorted(runs[0].updates)
    for name, paper_accuracy in zip(names, paper_results.PARTICIPANTS, strict=True):
        updates = [run.updates[name] for run in runs]
        participants.append(row(name, updates, paper_accuracy))

    initial = [run.start for run in runs]
    aggregated = [run.aggregated for run in runs]
    gain_cells = _format_points(gain.mean), _format_points(gain.deviation)
    return ReportTable(
        title=f"Table I, mean of {len(runs)} seeds",
        headings=("model", "accuracy", "± sd", "loss", "± sd", "paper", "loss"),
        rows=[
            row("initial global model", initial, paper_results.INITIAL_ACCURACY, str(paper_results.INITIAL_LOSS)),
            *participants,
            row("participants, mean", runs, paper_results.PARTICIPANTS_MEAN),
            row("aggregated", aggregated, paper_results.AGGREGATED_ACCURACY, str(paper_results.AGGREGATED_LOSS)),
            ("gain, points", *gain_cells, "", "", _format_points(paper_results.GAIN), ""),
        ],
    )


def _format_points(fraction: float) -> str:
    """Format an accuracy difference in percentage points."""
    return f"{100 * fraction:.2f}"


def _chart(runs: Sequence[Run], *, is_mnist: bool) -> Chart:
    seeds = [run.seed for run in runs]
    initial_percents = [100 * run.start.accuracy for run in runs]
    aggregated_percents = [100 * run.aggregated.accuracy for run in runs]

    update_seeds = []
    update_percents = []
    for run in runs:
        for update in run.updates.values():
            update_seeds.append(run.seed)
            update_percents.append(100 * update.accuracy)

    dataset = "MNIST" if is_mnist else "the bundled digits"
    references = {
        "paper: initial": 100 * paper_results.INITIAL_ACCURACY,
        "paper: participants, mean": 100 * paper_results.PARTICIPANTS_MEAN,
        "paper: aggregated": 100 * paper_results.AGGREGATED_ACCURACY,
    }
    return Chart(
        name="table1",
        title=f"Table I on {dataset}",
        x_label="seed",
        y_label="accuracy on held-out images, %",
        lines=[
            Line(label="aggregated", x=seeds, y=aggregated_percents, joined=False),
            Line(label="participants", x=update_seeds, y=update_percents, joined=False),
            Line(label="initial", x=seeds, y=initial_percents, joined=False),
        ],
        references=references if is_mnist else {},
    )
