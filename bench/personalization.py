"""Per-site log loss of the local-only model, the global model and the personalized ensemble of both.

    python -m bench.personalization [TABLE ...] [--seeds 20] [--networks] [--nodes]

Each seed draws a new split of each site's rows. p2pfl-node gets 70 %, for the rounds of ``simulate``, for local
training and for choosing the ensemble weight. The other 30 % are the test set. Prints JSON to stdout: the log loss of
each seed by dataset, site and method ("alone": local-only, "together": global, "own": personalized). Prints one line
per site to stderr: the difference from local-only training, with its standard error.

Datasets:
hospitals: heart disease in patients of four hospitals (bench/hospitals/README.md).
clinics: breast cancer in 569 biopsies (Wolberg, Mangasarian, Street 1995, from scikit-learn), split among a screening
centre, a hospital and a small clinic.
banks: synthetic payments from ``demo --story fraud``, 5,000 for each of five banks; the test sets have all fraud types.
"""

import argparse
import csv
import json
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import joblib
import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import network_in, parse_model, serialise
from appliance.common.errors import OperatorError
from appliance.common.ids import digest_of
from appliance.common.settings import Aggregation, Data, Delivery, Rounds, TaskSettings, Training
from appliance.common.study import Study
from appliance.config.cluster_init import ClusterPlan, create_cluster
from appliance.local.cluster import LocalCluster, NodeProcess, free_base_port
from appliance.local.cluster_checks import until
from appliance.local.fraud.payments import BANKS, payments
from appliance.local.fraud.scenario import TASK
from appliance.local.simulation import Simulation
from appliance.operator.client import NodeApi
from appliance.trainer.personalization.ensemble import PersonalizedModel, kept_for
from appliance.trainer.personalization.ensemble_weights import EnsembleWeights
from appliance.trainer.personalization.store import LocalModelStore
from appliance.trainer.tabular import boosting
from appliance.trainer.tabular.predict import predict

HOSPITALS = Path(__file__).parent / "hospitals"
UNSEEN = 0.3
_MOST_BANK_ROWS = 5000
LABEL = "label"

Rows = list[dict[str, str]]
Sites = dict[str, tuple[Rows, Rows]]
"""The training rows and the test rows of each site."""


def hospitals(seed: int) -> Sites:
    """Return the patients of four hospitals, without imputing missing values."""
    files = sorted(HOSPITALS.glob("*.csv"))
    return _cut({file.stem: list(csv.DictReader(file.read_text().splitlines())) for file in files}, seed)


def clinics(seed: int) -> Sites:
    """Return the biopsies of three clinics, of which 10 %, 70 % and 25 % are malignant."""
    from sklearn.datasets import load_breast_cancer  # noqa: PLC0415 - only this dataset needs it

    found = load_breast_cancer()
    names = [name.replace(" ", "_") for name in found.feature_names]
    rows = [{name: f"{value:g}" for name, value in zip(names, each, strict=True)} for each in found.data]
    random = np.random.default_rng(0)
    ill, well = (
        [rows[place] | {LABEL: label} for place in random.permutation(np.flatnonzero(found.target == target))]
        for target, label in enumerate(("yes", "no"))
    )
    parts = {"screening": (ill[:25], well[:225]), "hospital": (ill[25:165], well[225:285])}
    return _cut({name: yes + no for name, (yes, no) in (parts | {"clinic": (ill[165:], well[285:])}).items()}, seed)


def banks(seed: int) -> Sites:
    """Return the payments of five banks. Each bank's training rows lack some fraud types."""
    found: Sites = {}
    for bank in range(BANKS):
        kept, judging = (payments(bank, 100 + seed, tested=tested) for tested in (False, True))
        found[f"bank {bank + 1}"] = _rows(kept)[:_MOST_BANK_ROWS], _rows(judging)[:_MOST_BANK_ROWS]
    return found


def _rows(found: Any) -> Rows:
    columns = {**{name: values.round(3) for name, values in found.columns.items()}, **found.texts}
    labels = np.where(found.noticed, "yes", "no")
    return [
        dict(zip([*columns, LABEL], map(str, values), strict=True))
        for values in zip(*columns.values(), labels, strict=True)
    ]


def _cut(sites: Mapping[str, Rows], seed: int) -> Sites:
    """Split each site's rows into a training and a test set, stratified by label."""
    found: Sites = {}
    for place, (name, rows) in enumerate(sites.items()):
        random, kept, judging = np.random.default_rng((seed, place)), Rows(), Rows()
        for label in ("no", "yes"):
            some = [row for row in rows if row[LABEL] == label]
            order, unseen = random.permutation(len(some)), round(UNSEEN * len(some))
            judging += [some[at] for at in order[:unseen]]
            kept += [some[at] for at in order[unseen:]]
        found[name] = kept, judging
    return found


_PATIENTS = {
    "numbers": ["age", "trestbps", "chol", "thalach", "oldpeak"],
    "categories": {
        "sex": ["0", "1"],
        "cp": ["1", "2", "3", "4"],
        "fbs": ["0", "1"],
        "restecg": ["0", "1", "2"],
        "exang": ["0", "1"],
    },
}
TABLES = {
    "hospitals": (hospitals, _PATIENTS, 15, Training(epochs=2, learning_rate=0.003)),
    "clinics": (clinics, {}, 15, Training(epochs=2, learning_rate=0.003)),
    "banks": (
        banks,
        {key: TASK.options[key] for key in ("numbers", "categories")},
        10,
        Training(batch_size=256, learning_rate=0.01),
    ),
}


def measure(
    table: str, seed: int, folder: Path, *, on_nodes: bool = False, swapped: bool = False
) -> Iterator[tuple[str, dict[str, float]]]:
    """Yield each site's name and its log loss by method. ``swapped`` inverts the global model's two classes."""
    cut, columns, last, training = TABLES[table]
    sites = cut(seed)
    options = {"label": LABEL, "classes": ["no", "yes"], **columns}
    if not columns:
        options["numbers"] = [name for name in next(iter(sites.values()))[0][0] if name != LABEL]
    task = TaskSettings("tabular", "table", options=options)
    rounds = Rounds(last=last, watch="loss", interval_s=0.0)
    study = Study("tabular", task=task, training=training, rounds=rounds, delivery=Delivery(window_s=0.1))
    files = {name: (folder / f"{name}.csv", folder / f"{name}-unseen.csv") for name in sites}
    for name, parts in sites.items():
        for file, rows in zip(files[name], parts, strict=True):
            with file.open("w", newline="") as target:
                writer = csv.DictWriter(target, [*rows[0]])
                writer.writeheader()
                writer.writerows(rows)
    data = [Data("table", kept, seed=seed) for kept, _ in files.values()]
    best, trainers = _on_nodes(study, data, folder) if on_nodes else _simulated(study, data, folder, swapped=swapped)
    for trainer, (name, (_, unseen)) in zip(trainers, files.items(), strict=True):
        try:
            own = kept_for(trainer, study.name, digest_of(best))
        except OperatorError:  # this site predicts with the global model only
            own = None
        ways = {"together": None, "own": own}
        if own is not None:
            ways["alone"] = PersonalizedModel(own.model, own.kind, EnsembleWeights(1.0, own.part.offset))
        truth = np.array([row[LABEL] == "yes" for row in sites[name][1]])
        yield name, {way: _loss(options, best, unseen, kept, truth) for way, kept in ways.items()}


def _simulated(study: Study, data: Sequence[Data], folder: Path, *, swapped: bool) -> tuple[bytes, list[Path]]:
    """Simulate a study. Return its best model and the sites' trainer directories."""
    simulation = Simulation(study, data, folder / "cache")
    list(simulation.run(study.rounds.last or 0, Aggregation()))
    if swapped:
        layout = network_in(simulation.best)
        arrays = dict(parse_model(simulation.best, layout))
        for name in [tensor.name for tensor in layout][-2:]:  # the output layer's weight and bias
            arrays[name] = arrays[name][::-1].copy()
        simulation.best = serialise(arrays, layout)
    simulation.gains()
    return simulation.best, [folder / "cache" / f"site{number}" for number in range(len(data))]


def _on_nodes(study: Study, data: Sequence[Data], folder: Path) -> tuple[bytes, list[Path]]:
    """Run a study with a real node per site. Return its best model and the sites' trainer directories."""
    plan = ClusterPlan(
        nodes=len(data),
        base_port=free_base_port(len(data)),
        each=tuple(data),
        task=study.task,
        training=study.training,
        rounds=study.rounds,
        delivery=study.delivery,
    )
    with LocalCluster.running(create_cluster(folder / "cluster", plan)) as cluster:
        api, trainers = (
            NodeApi(cluster.nodes[0].config.state),
            [node.config.state / "trainer" for node in cluster.nodes],
        )
        until(lambda: all(_is_over(node) for node in cluster.nodes), "the study to end", within_s=300.0)
        best = api.study(study.name).view.best
        assert best is not None
        content = api.model(api.entry(best.version, study.name))
        until(
            lambda: all(_has_compared(each, study, content) for each in trainers),
            "all sites to evaluate the best model",
        )
        return content, trainers


def _is_over(node: NodeProcess) -> bool:
    status = node.status()
    return status is not None and [study.state for study in status.studies] == ["finished"]


def _has_compared(trainer: Path, study: Study, model: bytes) -> bool:
    own = LocalModelStore(trainer).get(study.name)
    return own is not None and (digest_of(model) in own.parts or bool(own.why))


def _loss(
    options: Mapping[str, object], model: bytes, unseen: Path, own: PersonalizedModel | None, truth: NDArray[np.bool_]
) -> float:
    said = unseen.with_suffix(".said")
    predict(options, model, unseen, said, own=own)
    rows = csv.DictReader(said.read_text().splitlines())
    chance = np.array([float(row[f"{LABEL}_yes"]) for row in rows]).clip(1e-6, 1 - 1e-6)
    return float(-np.log(np.where(truth, chance, 1 - chance)).mean())


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", choices=[[], *TABLES], help="datasets to run (default: all)")
    parser.add_argument("--seeds", type=int, default=20, help="number of seeds")
    parser.add_argument(
        "--networks", action="store_true", help="use neural networks as local models, as without LightGBM"
    )
    parser.add_argument("--nodes", action="store_true", help="run a real node for each site")
    arguments = parser.parse_args()
    found: dict[str, dict[str, dict[str, list[float]]]] = {}
    has_trees = boosting.is_available() and not arguments.networks
    with joblib.parallel_config("threading"), mock.patch.object(boosting, "is_available", return_value=has_trees):
        for table in arguments.tables or TABLES:
            for seed in range(arguments.seeds):
                with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                    for site, losses in measure(table, seed, Path(folder), on_nodes=arguments.nodes):
                        ways = found.setdefault(table, {}).setdefault(site, {way: [] for way in losses})
                        for way, loss in losses.items():
                            ways[way].append(round(loss, 4))
            for site, ways in found[table].items():
                print(
                    f"{table:10} {site:12} alone {statistics.fmean(ways['alone']):.3f}", *_beside(ways), file=sys.stderr
                )
    json.dump({"trees": has_trees, "loss": found}, sys.stdout, indent=2)
    print()


def _beside(ways: Mapping[str, list[float]]) -> Iterator[str]:
    """Yield each method's mean difference from local-only training, with its standard error."""
    for way in ("together", "own"):
        more = [loss - alone for loss, alone in zip(ways[way], ways["alone"], strict=True)]
        error = statistics.stdev(more) / len(more) ** 0.5 if len(more) > 1 else 0.0
        yield f"  {way} {statistics.fmean(more):+.3f} ± {error:.3f}"


if __name__ == "__main__":
    main()
