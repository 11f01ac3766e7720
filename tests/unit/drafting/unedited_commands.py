"""Drafts and simulates studies on the sites' tables, without editing them."""

import contextlib
import logging
import tomllib
from pathlib import Path
from unittest import mock

import joblib
from click.testing import CliRunner

from appliance.cli.main import main as cli
from appliance.cli.study import new_drafter
from appliance.consent.publications import Publications
from appliance.sdk.views.datasets import SiteDatasets
from appliance.simulation.simulation import Simulation
from appliance.trainer.tabular.predict import predict

CONFIGS = [f"sites/node{site}/node.toml" for site in range(3)]
Output = tuple[bool, str]
"""Whether all commands of a path succeeded, and what they printed."""


def run_commands(*commands: list[str]) -> Output:
    printed = ""
    for command in commands:
        with joblib.parallel_config(backend="sequential"), mock.patch.object(logging.root, "handlers", []):
            result = CliRunner().invoke(cli, command, catch_exceptions=False)
        printed += result.output
        if result.exit_code:
            return False, printed
    return True, printed


def read_descriptions(*_: object) -> new_drafter.DescribedSites:
    sites = []
    for config in map(Path, CONFIGS):
        published = Publications(config.absolute()).read_published()
        sites.append(SiteDatasets(site=config.parent.name, state="known", datasets=published.datasets))
    return new_drafter.DescribedSites.collect(sites, "table")


def draft_and_simulate(name: str, *options: str, rounds: int = 0) -> Output:
    draft = ["study", "new", name, *options, "--yes", "--config", CONFIGS[0]]
    simulate = ["simulate", f"{name}.toml", *(f"--config={config}" for config in CONFIGS)]
    if rounds:
        simulate.append(f"--rounds={rounds}")
    return run_commands(draft, simulate)


def run_paths(folder: Path, label: str, rounds: int = 0) -> dict[str, Output]:
    """Return the output of each path, and write the predictions of the trees that were drafted from a table."""
    trees = ["--label", label, "--model=trees"]
    with (
        contextlib.chdir(folder),
        mock.patch.object(new_drafter, "fetch_descriptions", read_descriptions),
        mock.patch.object(Simulation, "run", autospec=True, side_effect=Simulation.run) as simulations,
    ):
        run_commands(["init", "sites", *(f"--data=table:site{site}.csv" for site in range(3))])
        for path in Path("sites").glob("*/local-sites.txt"):  # a drafter must see only its own table
            path.unlink()

        outputs = {"trees": draft_and_simulate("trees", *trees, rounds=rounds)}
        if outputs["trees"][0]:
            simulation = simulations.call_args.args[0]
            options = tomllib.loads(Path("trees.toml").read_text())["task"]["options"]
            predict(options, simulation.best_model or simulation.last_model, Path("test.csv"), Path("predicted.csv"))
        outputs["table 1"] = draft_and_simulate("one", "--template=statistics")

        publications = [["data", "publish", "table", "--yes", "--config", config] for config in CONFIGS]
        outputs["publish"] = run_commands(*publications)
        outputs["described trees"] = draft_and_simulate("described", *trees, "--from-descriptions", rounds=8)
        outputs["described table 1"] = draft_and_simulate("two", "--template=statistics", "--from-descriptions")
    return outputs
