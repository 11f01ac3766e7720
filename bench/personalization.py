"""Per-site log loss of the local-only model, the global model and the personalized ensemble of both.

    python -m bench.personalization [TABLE ...] [--seeds 20] [--networks] [--nodes]

Each seed draws a new split of each site's rows. p2pfl-node gets 70 %, for the rounds of ``simulate``, for local
training and for choosing the ensemble weight. The other 30 % are the test set. Prints JSON to stdout: the log loss of
each seed by dataset, site and method ("alone": local-only, "together": global, "own": the default prediction, which
is the ensemble only where the site accepts it). Prints one line per site to stderr: the difference from local-only
training, with its standard error.

Datasets:
hospitals: heart disease in patients of four hospitals (bench/hospitals/README.md).
clinics: breast cancer in 569 biopsies (Wolberg, Mangasarian, Street 1995, from scikit-learn), split among a screening
center, a hospital and a small clinic.
clinics-weighted: the same after 3 rounds instead of 15, with class weights of 1 and 5, which the log loss uses too.
banks: synthetic payments from ``demo --story fraud``, 5,000 for each of five banks; the test sets have all fraud types.
"""

import argparse
import csv
import itertools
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

from appliance.aggregation.serialization import parse_model, read_network_layout, serialize
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.demo.cluster import LocalCluster, NodeProcess, find_free_base_port
from appliance.demo.cluster_checks import wait_until
from appliance.demo.fraud.payments import BANKS, generate_payments
from appliance.demo.fraud.scenario import TASK
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Aggregation, Data, Delivery, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.simulation.simulation import Simulation
from appliance.trainer.personalization.ensemble import PersonalizedModel, load_personalized
from appliance.trainer.personalization.store import EnsembleWeights, LocalModelStore
from appliance.trainer.tabular import boosting
from appliance.trainer.tabular.predict import predict

HOSPITALS = Path(__file__).parent / "hospitals"
TEST_FRACTION = 0.3
_MAX_BANK_ROWS = 5000
LABEL = "label"

Rows = list[dict[str, str]]
Sites = dict[str, tuple[Rows, Rows]]
"""The training rows and the test rows of each site."""


def hospitals(seed: int) -> Sites:
    """Return the patients of four hospitals, without imputing missing values."""
    files = sorted(HOSPITALS.glob("*.csv"))
    return _split({file.stem: list(csv.DictReader(file.read_text().splitlines())) for file in files}, seed)


def clinics(seed: int) -> Sites:
    """Return the biopsies of three clinics, of which 10 %, 70 % and 25 % are malignant."""
    from sklearn.datasets import load_breast_cancer  # noqa: PLC0415 - only this dataset needs it

    dataset = load_breast_cancer()
    names = [name.replace(" ", "_") for name in dataset.feature_names]
    rows = [{name: f"{value:g}" for name, value in zip(names, features, strict=True)} for features in dataset.data]
    rng = np.random.default_rng(0)
    malignant, benign = (
        [rows[index] | {LABEL: label} for index in rng.permutation(np.flatnonzero(dataset.target == target))]
        for target, label in enumerate(("yes", "no"))
    )
    parts = {"screening": (malignant[:25], benign[:225]), "hospital": (malignant[25:165], benign[225:285])}
    return _split(
        {name: yes + no for name, (yes, no) in (parts | {"clinic": (malignant[165:], benign[285:])}).items()}, seed
    )


def banks(seed: int) -> Sites:
    """Return the payments of five banks. Each bank's training rows lack some fraud types."""
    sites: Sites = {}
    for bank in range(BANKS):
        train, test = (generate_payments(bank, 100 + seed, held_out=tested) for tested in (False, True))
        sites[f"bank {bank + 1}"] = _payment_rows(train), _payment_rows(test)
    return sites


def _payment_rows(generated: Any) -> Rows:
    columns = {**{name: values.round(3) for name, values in generated.columns.items()}, **generated.categorical}
    labels = np.where(generated.label, "yes", "no")
    return [
        dict(zip([*columns, LABEL], map(str, values), strict=True))
        for values in itertools.islice(zip(*columns.values(), labels, strict=True), _MAX_BANK_ROWS)
    ]


def _split(sites: Mapping[str, Rows], seed: int) -> Sites:
    """Split each site's rows into a training and a test set, stratified by label."""
    splits: Sites = {}
    for index, (name, rows) in enumerate(sites.items()):
        rng, train, test = np.random.default_rng((seed, index)), Rows(), Rows()
        for label in ("no", "yes"):
            label_rows = [row for row in rows if row[LABEL] == label]
            order, test_size = rng.permutation(len(label_rows)), round(TEST_FRACTION * len(label_rows))
            test += [label_rows[position] for position in order[:test_size]]
            train += [label_rows[position] for position in order[test_size:]]
        splits[name] = train, test
    return splits


_HOSPITAL_COLUMNS = {
    "numbers": ["age", "trestbps", "chol", "thalach", "oldpeak"],
    "categories": {
        "sex": ["0", "1"],
        "cp": ["1", "2", "3", "4"],
        "fbs": ["0", "1"],
        "restecg": ["0", "1", "2"],
        "exang": ["0", "1"],
    },
}
DATASETS = {
    "hospitals": (hospitals, _HOSPITAL_COLUMNS, 15, Training(epochs=2, learning_rate=0.003)),
    "clinics": (clinics, {}, 15, Training(epochs=2, learning_rate=0.003)),
    "clinics-weighted": (clinics, {"class_weights": [1.0, 5.0]}, 3, Training(epochs=2, learning_rate=0.003)),
    "banks": (
        banks,
        {key: TASK.options[key] for key in ("numbers", "categories")},
        10,
        Training(batch_size=256, learning_rate=0.01),
    ),
}


def measure(
    table: str, seed: int, directory: Path, *, on_nodes: bool = False, swapped: bool = False
) -> Iterator[tuple[str, dict[str, float]]]:
    """Yield each site's name and its log loss by method. ``swapped`` inverts the global model's two classes."""
    load_sites, columns, last_round, training = DATASETS[table]
    sites = load_sites(seed)
    options = {"label": LABEL, "classes": ["no", "yes"], **columns}
    if "numbers" not in options:
        options["numbers"] = [name for name in next(iter(sites.values()))[0][0] if name != LABEL]
    task = TaskSettings("tabular", "table", options=options)
    rounds = Rounds(last=last_round, watch="loss", interval_s=0.0)
    study = Study(
        "tabular",
        task=task,
        training=training,
        rounds=rounds,
        delivery=Delivery(window_s=0.1),
        privacy=Privacy("sealed"),
    )
    files = {name: (directory / f"{name}.csv", directory / f"{name}-unseen.csv") for name in sites}
    for name, parts in sites.items():
        for file, rows in zip(files[name], parts, strict=True):
            with file.open("w", newline="") as target:
                writer = csv.DictWriter(target, [*rows[0]])
                writer.writeheader()
                writer.writerows(rows)
    data = [Data("table", item, seed=seed) for item, _ in files.values()]
    best, trainers = (
        _run_on_nodes(study, data, directory) if on_nodes else _run_simulation(study, data, directory, swapped=swapped)
    )
    for trainer, (name, (_, test_file)) in zip(trainers, files.items(), strict=True):
        try:
            personalized = load_personalized(trainer, study.name, compute_digest(best))
        except OperatorError:  # this site predicts with the global model only
            personalized = None
        methods = {"together": None, "own": personalized}
        store = LocalModelStore(trainer)
        record = store.get(study.name)
        if local_model := store.get_model(record):
            methods["alone"] = PersonalizedModel(local_model, record.kind, EnsembleWeights(1.0, [0.0, 0.0]))
        labels = np.array([row[LABEL] == "yes" for row in sites[name][1]])
        yield name, {method: _log_loss(options, best, test_file, item, labels) for method, item in methods.items()}


def _run_simulation(study: Study, data: Sequence[Data], directory: Path, *, swapped: bool) -> tuple[bytes, list[Path]]:
    """Simulate a study. Return its best model and the sites' trainer directories."""
    simulation = Simulation(study, data, directory / "cache")
    list(simulation.run(study.rounds.last or 0, Aggregation()))
    if swapped:
        layout = read_network_layout(simulation.best_model)
        arrays = dict(parse_model(simulation.best_model, layout))
        for name in [tensor.name for tensor in layout][-2:]:  # the output layer's weight and bias
            arrays[name] = arrays[name][::-1].copy()
        simulation.best_model = serialize(arrays, layout)
    simulation.gains()
    return simulation.best_model, simulation.trainer_dirs


def _run_on_nodes(study: Study, data: Sequence[Data], directory: Path) -> tuple[bytes, list[Path]]:
    """Run a study with a real node per site. Return its best model and the sites' trainer directories."""
    plan = ClusterPlan(
        nodes=len(data),
        base_port=find_free_base_port(len(data)),
        data_per_node=tuple(data),
        task=study.task,
        training=study.training,
        rounds=study.rounds,
        delivery=study.delivery,
    )
    with LocalCluster.running(create_cluster(directory / "cluster", plan)) as cluster:
        api, trainers = (
            NodeApi(cluster.nodes[0].config.state),
            [node.config.state / "trainer" for node in cluster.nodes],
        )
        wait_until(lambda: all(_is_finished(node) for node in cluster.nodes), "the study to end", timeout_s=300.0)
        best = api.study(study.name).view.best
        assert best is not None
        content = api.model(api.lineage_entry(best.version, study.name))
        wait_until(
            lambda: all(_has_evaluated(trainer, study, content) for trainer in trainers),
            "all sites to evaluate the best model",
        )
        return content, trainers


def _is_finished(node: NodeProcess) -> bool:
    status = node.status()
    return status is not None and [study.state for study in status.studies] == ["finished"]


def _has_evaluated(trainer: Path, study: Study, model: bytes) -> bool:
    local_model = LocalModelStore(trainer).get(study.name)
    return local_model is not None and (
        compute_digest(model) in {*local_model.parts, *local_model.rejected} or bool(local_model.why)
    )


def _log_loss(
    options: Mapping[str, object],
    model: bytes,
    test_file: Path,
    personalized: PersonalizedModel | None,
    labels: NDArray[np.bool_],
) -> float:
    predictions_file = test_file.with_suffix(".said")
    predict(options, model, test_file, predictions_file, personalized=personalized)
    rows = csv.DictReader(predictions_file.read_text().splitlines())
    probability = np.array([float(row[f"{LABEL}_yes"]) for row in rows]).clip(1e-6, 1 - 1e-6)
    weights = np.array(options.get("class_weights", [1.0, 1.0]))[labels.astype(int)]
    return float(np.average(-np.log(np.where(labels, probability, 1 - probability)), weights=weights))


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", choices=[[], *DATASETS], help="datasets to run (default: all)")
    parser.add_argument("--seeds", type=int, default=20, help="number of seeds")
    parser.add_argument(
        "--networks", action="store_true", help="use neural networks as local models, as without LightGBM"
    )
    parser.add_argument("--nodes", action="store_true", help="run a real node for each site")
    arguments = parser.parse_args()
    results: dict[str, dict[str, dict[str, list[float]]]] = {}
    has_trees = boosting.is_available() and not arguments.networks
    with joblib.parallel_config("threading"), mock.patch.object(boosting, "is_available", return_value=has_trees):
        for table in arguments.tables or DATASETS:
            for seed in range(arguments.seeds):
                with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
                    for site, losses in measure(table, seed, Path(directory), on_nodes=arguments.nodes):
                        methods = results.setdefault(table, {}).setdefault(site, {method: [] for method in losses})
                        for method, loss in losses.items():
                            methods[method].append(round(loss, 4))
            for site, methods in results[table].items():
                print(
                    f"{table:10} {site:12} alone {statistics.fmean(methods['alone']):.3f}",
                    *_format_differences(methods),
                    file=sys.stderr,
                )
    json.dump({"trees": has_trees, "loss": results}, sys.stdout, indent=2)
    print()


def _format_differences(methods: Mapping[str, list[float]]) -> Iterator[str]:
    """Yield each method's mean difference from local-only training, with its standard error."""
    for method in ("together", "own"):
        differences = [loss - alone for loss, alone in zip(methods[method], methods["alone"], strict=True)]
        error = statistics.stdev(differences) / len(differences) ** 0.5 if len(differences) > 1 else 0.0
        yield f"  {method} {statistics.fmean(differences):+.3f} ± {error:.3f}"


if __name__ == "__main__":
    main()
