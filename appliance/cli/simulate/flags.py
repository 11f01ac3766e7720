"""The rules for combining the options of ``p2pfl-node simulate``. All functions raise OperatorError."""

import os
from collections.abc import Sequence
from pathlib import Path

import click

from appliance.cli.shared.label_options import LABEL_PARAMETERS
from appliance.cli.shared.options import is_given
from appliance.cli.shared.unit_options import UNIT_PARAMETERS
from appliance.cli.simulate.sites import Sources, plain_directories
from appliance.common.errors import OperatorError
from appliance.common.text_decoding import is_supported_encoding
from appliance.demo.experiment.plots import is_available
from appliance.protocol.settings import MIN_UPDATES, StrategyName
from appliance.protocol.study import Study
from appliance.simulation.jobs.sites import SimulatedSites
from appliance.simulation.jobs.training_job import has_local_models
from appliance.system.installation import install_advice
from appliance.task_types.registry import task_type
from appliance.task_types.script import Script

_READER_PARAMETERS = ("alpha", "decimal", "date_format", "encoding", "sheet", *LABEL_PARAMETERS)
_BUNDLE_PARAMETERS = ("bundle_dir", "include", "exclude", "weights")


def _reject_flags(parameters: Sequence[str], reason: str) -> None:
    """Raise OperatorError if the command line sets one of these parameters."""
    for option in click.get_current_context().command.params:
        if option.name is None:
            continue
        if option.name in parameters and is_given(option.name):
            raise OperatorError(f"{option.opts[0]} {reason}", remedy="remove it")


def _reject_reader_flags(reason: str) -> None:
    """With a privacy unit, the site reads the data for a script, but still can't split it by label."""
    has_unit = is_given("person") or is_given("privacy_unit")
    _reject_flags(["alpha"] if has_unit else _READER_PARAMETERS, reason)


def validate_encoding(_: click.Context, __: click.Parameter, name: str | None) -> str | None:
    if name is not None and not is_supported_encoding(name):
        raise click.BadParameter(f"{name!r} is not a supported encoding; give one such as cp1252")
    return name


def validate_plots(directory: Path | None) -> None:
    if directory is not None and not is_available():
        raise OperatorError(f"--plots needs matplotlib; {install_advice('matplotlib')}")


def validate_script_flags() -> None:
    _reject_reader_flags("has no effect on a script, which reads its data itself")
    _reject_flags(["node_config"], "is for a Flower app, and a script gets its arguments after --")
    _reject_flags(["code"], "is for a study file, and a script gets its files from --bundle and --weights")


def validate_study_flags(arguments: Sequence[str] | None) -> None:
    _reject_flags(_BUNDLE_PARAMETERS, "needs a script, because a study file has its files already")
    _reject_flags(["watch", "better"], "needs a script, because a study file has this key under [rounds]")
    _reject_flags(["epsilon", "batch_size"], "needs a script, because a study file has this key itself")
    if arguments:
        raise OperatorError("the arguments after -- need a script; a study file has them in task.options.arguments")


def count_script_sites(data: Sources, sites: int) -> int:
    """Return the number of a script's sites. A script gets a path, so nothing can split its data."""
    paths = [path for _, path in data if path]
    if not paths:
        return sites if is_given("sites") else MIN_UPDATES

    _validate_site_paths(paths, sites)
    return len(paths)


def _validate_site_paths(paths: Sequence[Path], sites: int) -> None:
    for path in paths:
        if not os.path.exists(path):
            raise OperatorError(f"--data: {path} does not exist")
    if sites != len(paths):
        _reject_flags(["sites"], "has no effect, because each --data is one site, and can't be split")


def validate_task_flags(study: Study, strategies: Sequence[StrategyName]) -> None:
    task = task_type(study.task)
    if task.is_started_by_site:
        raise OperatorError(
            "each site starts this study's script itself, so it can't be simulated; let the study carry it, with "
            "p2pfl-node study new --bundle"
        )
    if not task.runs_program:
        _reject_flags(["python", "node_config"], "needs a study with a bundled script or Flower app")
    if not isinstance(task, Script):
        _reject_flags(["privacy_unit"], f"needs a script or its study, and the task is {study.task.name}")
        _reject_flags(["out", "as_json"], f"needs a script or its study, and the task is {study.task.name}")
    if study.is_private_script:
        _reject_flags(["alone"], "is for a study without an epsilon, because a site by itself needs no noise")
    if study.is_evaluation_only:
        _reject_flags(["alone"], "has no effect on a study that only evaluates")
    if not study.kind.has_model:
        _reject_flags(["alpha", "rounds", "strategies", "alone"], "has no effect on an analysis")
    if study.kind.sums_histograms and any(strategy != "mean" for strategy in strategies):
        raise OperatorError("trees need the mean of the sites' histograms", remedy="remove --strategy")


def validate_alone_flag(study: Study, sites: SimulatedSites) -> None:
    task = task_type(study.task)
    if isinstance(task, Script) or has_local_models(study, sites):
        return
    if task.local_model is None:
        _reject_flags(["alone"], f"needs a script, or a task with local models, and the task is {study.task.name}")
    _reject_flags(["alone"], "needs several sites, each with its own --data or --config")


def validate_config_flags(files: int, sites: int) -> None:
    parameters = ["data", "node_config", *_READER_PARAMETERS, *UNIT_PARAMETERS]
    if sites != files:
        parameters.append("sites")
    _reject_flags(parameters, "has no effect, because each --config is one site with its own data")


def validate_data_flags(study: Study, data: Sources, sites: int) -> None:
    if study.validation_sites:
        raise OperatorError("rounds.validation_only: simulated sites have names only with --config, once for each site")
    if directories := plain_directories(data):
        if study.task.is_built_in:
            raise OperatorError(
                f"the task {study.task.name} can't read a plain directory",
                remedy="give mnist:PATH, table:FILE or images:DIR",
            )
        if len(directories) == len(data):
            _validate_site_paths(directories, sites)
        _reject_reader_flags("has no effect on a plain directory, which the study's code reads itself")

    if study.kind.has_model:
        source = task_type(study.task).source
        if source in ("table", "images") and not is_given("data"):
            raise OperatorError(
                f"the task {study.task.name} needs data",
                remedy=f"add --data {source}:PATH, or --config with each site's node.toml (P2PFL_CONFIG selects no "
                "data)",
            )
        return

    if any(source != "table" for source, _ in data):
        raise OperatorError(
            "an analysis needs tables", remedy="add --data table:FILE, once, or once for each site, or --config"
        )
    if len(set(data)) < len(data):
        raise OperatorError("--data names the same table twice, so its rows would count twice")
    if is_given("sites") and len(data) not in {1, sites}:
        raise OperatorError(
            f"--sites has no effect with {len(data)} tables, each of which is one site", remedy="remove it"
        )
