"""The quality of generated studies on public tables with uneven sites, and its spread over seeds.

    python -m tests.results.quality [--seeds 10] [trees] [network] [private]

A seed determines the initial weights, the batches and the noise. The rows of the sites and of the test are fixed.
"""

import argparse
import contextlib
import functools
import tempfile
from pathlib import Path
from unittest import mock

import joblib
import numpy as np
import pandas as pd
from click.testing import CliRunner
from msgspec.structs import replace
from sklearn.metrics import d2_log_loss_score, roc_auc_score

from appliance.cli.main import main as cli
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.drafting.tabular_plan import TabularPlan
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation
from appliance.study_setup.study_file import load_study, render_study
from appliance.trainer.tabular.predict import predict
from bench import public_tables

MODELS = ("trees", "network", "private")
LABEL = "label"
PRIVATE_ROUNDS = 3
"""The generated study has 30, which take minutes with DP-SGD."""

Tables = tuple[list[pd.DataFrame], pd.DataFrame]
"""The rows of each site, the largest first, and the test rows."""


@functools.cache
def loans() -> Tables:
    """4,454 loans, of which 28 % are bad. Five sites have 6 to 40 % of the rows, and differ in job seniority."""
    table = public_tables.load("modeldata/credit_data")
    table[LABEL] = np.where(table.pop("Status") == "bad", "yes", "no")
    training = table.sample(frac=0.75, random_state=0)
    sites = public_tables.assign_sites(training["Seniority"], np.random.default_rng(0))
    return [rows for _, rows in training.groupby(sites)], table.drop(training.index)


@functools.cache
def churn() -> Tables:
    """5,000 artificial customers, at five sites by their state. The label depends on thresholds in a few columns."""
    table = public_tables.load("modeldata/mlc_churn").rename(columns={"churn": LABEL})
    training = table.sample(frac=0.75, random_state=0)
    sites = public_tables.assign_sites(training["state"], np.random.default_rng(0))
    return [rows for _, rows in training.groupby(sites)], table.drop(training.index)


@functools.cache
def flights() -> Tables:
    """Flights from New York in 2013, with a site for each airport. The label is an arrival over two hours late.

    Like fraud, that is a rare class in the heavy tail of a column, so it suffers from poor clipping and column scales.
    """
    table = public_tables.load("nycflights13/flights").dropna()
    table[LABEL] = np.where(table["arr_delay"] > 120, "yes", "no")
    table = table[["dep_delay", "distance", "air_time", "hour", "origin", LABEL]]
    test = table.sample(30_000, random_state=0)
    airports = table.drop(test.index).groupby("origin")
    sizes = {"EWR": 14_000, "JFK": 9_000, "LGA": 6_000}
    return [airports.get_group(name).sample(size, random_state=0) for name, size in sizes.items()], test


def measure(model: str, folder: Path, seed: int = 0) -> dict[str, float]:
    """Return the AUROC on the test rows, and D²: the share of a constant prediction's log loss that the model saves."""
    read_tables = {"trees": loans, "network": churn, "private": flights}[model]
    sites, test = read_tables()
    files = [folder / f"site{number}.csv" for number in range(len(sites))]
    for file, rows in zip(files, sites, strict=True):
        rows.to_csv(file, index=False)
    test.to_csv(folder / "test.csv", index=False)

    with contextlib.chdir(folder):
        study = _generate_study(model, files[0], seed)
        trained = _simulate(study, files, seed)

    predict(study.task.options, trained, folder / "test.csv", folder / "predictions.csv")
    probabilities = pd.read_csv(folder / "predictions.csv").iloc[:, -1]
    labels = test[LABEL] == study.task.options["classes"][-1]
    return {"auroc": roc_auc_score(labels, probabilities), "d2": d2_log_loss_score(labels, probabilities)}


def _run(*arguments: str) -> None:
    result = CliRunner().invoke(cli, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output


def _generate_study(model: str, table: Path, seed: int) -> Study:
    kind = "trees" if model == "trees" else "network"
    # A schedule and server momentum are not tuned for DP-SGD.
    with mock.patch.object(TabularPlan, "has_schedule", model == "network"):
        _run("study", "new", "draft", "--label", LABEL, "--data", table.name, "--model", kind, "--yes")
    study = load_study(Path("draft.toml"))
    if model != "trees":
        study = replace(study, training=replace(study.training, seed=seed))
    if model == "private":
        rounds = replace(study.rounds, last=PRIVATE_ROUNDS, watch="loss", patience=None)
        study = replace(study, rounds=rounds, privacy=replace(study.privacy, epsilon=1.0))
    return study


def _simulate(study: Study, files: list[Path], seed: int) -> bytes:
    """Run ``simulate`` in this process with seeded noise, and return the model, which the command does not write."""
    Path("study.toml").write_text(render_study(study))
    noise = np.random.default_rng(seed)
    slots = np.random.default_rng([seed, 1])
    models = []
    run = Simulation.run

    def run_and_keep_model(simulation, *arguments, **keywords):
        yield from run(simulation, *arguments, **keywords)
        # Noisy metrics would pick the best private model almost at random.
        models.append(bytes(simulation.last_model if study.privacy.epsilon else simulation.best_model))

    with (
        joblib.parallel_config("sequential"),
        mock.patch("os.sched_getaffinity", return_value={0}),
        mock.patch("secrets.token_bytes", lambda size=32: noise.bytes(size)),
        mock.patch.object(SecureRandom, "_uniform", lambda _, count: 1 - noise.random(count)),
        mock.patch.object(SecureRandom, "integers", lambda _, count, bound: slots.integers(bound, size=count)),
        mock.patch.object(Simulation, "run", run_and_keep_model),
    ):
        _run("simulate", "study.toml", *(f"--data=table:{file}" for file in files))
    [model] = models
    return model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="*", default=MODELS)
    parser.add_argument("--seeds", type=int, default=10)
    arguments = parser.parse_args()
    if not set(arguments.models) <= set(MODELS):
        parser.error(f"the models are {', '.join(MODELS)}")

    for model in arguments.models:
        runs = []
        for seed in range(arguments.seeds):
            with tempfile.TemporaryDirectory() as folder:
                runs.append(measure(model, Path(folder), seed))
            print(f"{model}, seed {seed}: {runs[-1]}", flush=True)
        print(pd.DataFrame(runs).agg(["mean", "std", "min", "max"]).round(5), flush=True)


if __name__ == "__main__":
    main()
