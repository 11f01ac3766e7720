"""The part of ``p2pfl-node simulate`` that trains."""

import contextlib
import dataclasses
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

from msgspec import UNSET, Struct
from msgspec.structs import replace

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import OperatorError, PrivacyError
from appliance.protocol.bundle import Bundle
from appliance.protocol.metric_noise import Margins, with_margins
from appliance.protocol.model_metadata import Gain, Metrics
from appliance.protocol.settings import Aggregation, Machine, StrategyName
from appliance.protocol.study import Study
from appliance.simulation.events import Events
from appliance.simulation.jobs.kept_results import KeptResults, archive_workspaces, collect_results, directory_names
from appliance.simulation.jobs.sites import SimulatedSites
from appliance.simulation.simulation import ScriptEnd, Simulation
from appliance.simulation.site import SiteSetup
from appliance.simulation.site_code import verify_site_code
from appliance.simulation.site_group import FORK_SERVERS
from appliance.simulation.site_result import SiteResult
from appliance.study_setup.base_model import BaseModel
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.study_setup.start_rules import ClusterFacts
from appliance.tables.errors import InvalidValueError
from appliance.task_types.registry import task_type
from appliance.task_types.script import Script
from appliance.trainer.loading.bundle_folder import code_folder
from appliance.trainer_jobs.job import Caller, Code, Inputs, Job
from appliance.trainer_jobs.site_python import trainer_python
from appliance.trainer_jobs.trainer_directory import trainer_dir

Curve = dict[int, tuple[Metrics, Margins]]
"""The model's metrics and their noise margins after each training round. Round 0 stands for the initial model."""


class SimulationResult(Struct, frozen=True):
    """The result of training a study with each strategy.

    Attributes:
        names: the names of the simulated sites.
        personalizing: the sites that train a local model.
        gains: for each personalizing site, its gain with the last strategy and its number of samples; None unless
            a task has trained alone.
        sites, last_round: each site's results with the last strategy, and the round that produced that global model.
        has_ended_scripts: whether the code after the script's loop has run.
        shared_epochs: the epochs before a script's personal ones; None if it has none.
        epsilon: the most that a site has spent with the last strategy; 0 without differential privacy.
        kept: None unless the job has an ``archive``.
    """

    names: list[str]
    curves: dict[StrategyName, Curve]
    events: dict[StrategyName, Events]
    personalizing: list[str]
    gains: list[tuple[Gain, int]] | None
    sites: list[SiteResult]
    last_round: int
    has_ended_scripts: bool
    shared_epochs: int | None
    kept: KeptResults | None
    epsilon: float = 0.0


class SimulationJob(Job[SimulationResult], frozen=True):
    """Trains a study once with each aggregation. ``rounds`` and ``patience`` override the study's settings.

    Attributes:
        trains_alone: whether each site also trains by itself: the script, or the task's local model.
        archive: the ZIP file for the sites' working directories, with ``--out``.
    """

    result_type: ClassVar[Any] = SimulationResult

    study: Study
    bundle: Bundle | None
    base: BaseModel | None
    sites: SimulatedSites
    cluster: ClusterFacts
    rounds: int
    patience: int | None
    aggregations: dict[StrategyName, Aggregation]
    trains_alone: bool = False
    archive: Path | None = None

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def confined_study(self) -> Study:
        return self.study

    @property
    def is_simulation(self) -> bool:
        return True

    @property
    def activity(self) -> str:
        return "loading data"

    @property
    def inputs(self) -> Inputs:
        return self.sites.inputs(self.study)

    @property
    def output(self) -> Path | None:
        return self.archive

    def run(self, caller: Caller) -> SimulationResult:
        rounds = replace(self.study.rounds, last=self.rounds, patience=self.patience)
        study = replace(self.study, rounds=rounds)
        program = self.bundle if task_type(study.task).runs_program else None
        if self.sites.code_dir is None:
            verify_site_code(study.task, self.sites.configs)

        with tempfile.TemporaryDirectory(prefix="p2pfl-node.simulate.") as cache, contextlib.ExitStack() as stack:
            stack.enter_context(FORK_SERVERS.running())
            setups = list(site_setups(self.study, self.sites))
            if program is None and self.bundle is not None:
                # A process imports the bundle once, so all sites need the same directory.
                code_dir = stack.enter_context(code_folder(self.bundle, study.task, setups[0].code_dir))
                setups = [dataclasses.replace(setup, code_dir=code_dir) for setup in setups]

            simulation = Simulation(study, setups, Path(cache), bundle=program, base=self.base)
            try:
                return self._compare_strategies(simulation, study, caller)
            except PrivacyError as error:
                if program is not None or study.privacy.epsilon is None:
                    raise
                raise OperatorError(
                    "the study does not fit even an unspent privacy budget. No real ledger was read or charged; in "
                    f"the simulated ledger of {error}"
                ) from None
            except InvalidValueError as error:
                if not error.needs_format or self.sites.configs:
                    raise
                raise error.with_further_remedy("without --config, pass --decimal or --date-format") from None

    def _compare_strategies(self, simulation: Simulation, study: Study, caller: Caller) -> SimulationResult:
        curves: dict[StrategyName, Curve] = {name: {} for name in self.aggregations}
        events: dict[StrategyName, Events] = {}
        for name, aggregation in self.aggregations.items():
            results: dict[int, Metrics] = {}
            end = self._script_end(name)
            with contextlib.closing(simulation.run(self.rounds, aggregation, end=end)) as run:
                for metrics in run:
                    trained = simulation.trained_rounds[-1]
                    caller.progress(f"{name}: {trained} of {self.rounds} rounds", trained, self.rounds)
                    results.setdefault(trained, metrics)  # a repeat after a rollback evaluates an earlier model

            events[name] = simulation.events
            if not results:
                raise OperatorError(f"the study was paused {simulation.events.pause}")
            for trained, metrics in results.items():
                if task_type(study.task).runs_program or simulation.events.unaccounted:  # the noise is unknown
                    curves[name][trained] = metrics, {}
                else:
                    curves[name][trained] = with_margins(study, metrics, len(simulation.names))

        gains = None
        if self.trains_alone and task_type(study.task).runs_program:
            _train_alone(simulation, caller)
        elif self.trains_alone:
            caller.progress("training the local models")
            gains = simulation.gains()

        return SimulationResult(
            names=simulation.names,
            curves=curves,
            events=events,
            personalizing=simulation.personalizing,
            gains=gains,
            sites=[simulation.site_results.get(name, SiteResult()) for name in simulation.names],
            last_round=simulation.trained_rounds[-1],
            has_ended_scripts=simulation.has_ended_scripts,
            shared_epochs=self._count_shared_epochs(simulation),
            kept=self._keep_results(simulation, caller),
            epsilon=simulation.events.epsilon,
        )

    def _keep_results(self, simulation: Simulation, caller: Caller) -> KeptResults | None:
        if self.archive is None:
            return None

        workspaces = dict(zip(directory_names(self.sites.names), simulation.workspaces, strict=True))
        with caller.writing(self.archive) as path:
            archive_workspaces(workspaces, self.bundle, path)
        return collect_results(simulation)

    def _count_shared_epochs(self, simulation: Simulation) -> int | None:
        if not isinstance(task_type(self.study.task), Script):
            return None
        script = ScriptMetadata.decode(read_metadata(simulation.initial_model))
        return script.shared_epochs if script.personal_epochs else None

    def _script_end(self, strategy: StrategyName) -> ScriptEnd:
        is_last = strategy == list(self.aggregations)[-1]
        if not is_last or not isinstance(task_type(self.study.task), Script):
            return "never"
        return "if personal" if self.archive is None else "always"


def _train_alone(simulation: Simulation, caller: Caller) -> None:
    total = len(simulation.names)
    caller.progress(f"alone: 0 of {total} sites", 0, total)
    with contextlib.closing(simulation.train_scripts_alone()) as sites:
        for done, _ in enumerate(sites, start=1):
            caller.progress(f"alone: {done} of {total} sites", done, total)


def has_local_models(study: Study, sites: SimulatedSites) -> bool:
    """Return whether the sites of a task can compare the global model with a local-only one."""
    # Shards of one source are validated on samples from all of it, so per-site gains would not reflect real sites.
    has_own_data = len(sites.names) > 1 and not sites.is_partition
    return has_own_data and task_type(study.task).local_model is not None and not study.is_evaluation_only


def site_setups(study: Study, sites: SimulatedSites) -> Iterator[SiteSetup]:
    """Yield what the trainer of each simulated site gets."""
    for number, data in enumerate(sites.shards):
        yield SiteSetup(
            name=f"site{number}",
            alias=sites.names[number],
            datasets={study.task.data: data},
            machine=Machine(python=sites.python),
            code_dir=sites.code_dir,
            allows_any_metric=sites.allows_any_metric,
        )

    code_dir = sites.code_dir and sites.code_dir.absolute()  # a dataset's links change the working directory
    for config in sites.configs:
        python = sites.python or config.trainer.python or trainer_python(config)
        python_path = Path(python) if python else None
        datasets = config.data
        if sites.python:
            datasets = {name: replace(data, python=UNSET) for name, data in datasets.items()}
        yield SiteSetup(
            name=config.node,
            datasets=datasets,
            machine=replace(config.trainer, python=python_path),
            code_dir=code_dir or site_code_directory(config, study.task),
            trainer_dir=trainer_dir(config),
            allows_any_metric=sites.allows_any_metric,
        )
