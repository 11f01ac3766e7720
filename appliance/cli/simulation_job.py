"""The part of ``p2pfl-node simulate`` that trains."""

import contextlib
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, cast

from msgspec import Struct
from msgspec.structs import replace

from appliance.cli.jobs.job import Caller, Code, Inputs, Job
from appliance.common.errors import OperatorError
from appliance.local.simulation.program_site import ProgramSite
from appliance.local.simulation.simulation import Events, Simulation
from appliance.protocol.bundle import Bundle
from appliance.protocol.metric_noise import Margins, with_margins
from appliance.protocol.model_metadata import Gain, Metrics
from appliance.protocol.settings import Aggregation, Data, Machine, StrategyName
from appliance.protocol.study import Study
from appliance.tables.errors import InvalidValueError
from appliance.trainer.bundle_folder import code_folder
from appliance.trainer.programs.program import SiteSettings

Curve = dict[int, tuple[Metrics, Margins]]
"""The metrics of the model after each training round; at 0, those of the initial model."""


class SimulationResult(Struct, frozen=True):
    """``names`` are those of the simulated sites, and ``gains`` has each site's gain and number of samples."""

    names: list[str]
    curves: dict[StrategyName, Curve]
    events: dict[StrategyName, Events]
    gains: list[tuple[Gain, int]]


class SimulationJob(Job[SimulationResult], frozen=True):
    """Trains a study once with each aggregation. ``rounds`` and ``patience`` replace the study's."""

    result_type: ClassVar[Any] = SimulationResult

    study: Study
    bundle: Bundle | None
    code_dir: Path | None
    python: Path | None
    shards: list[Data]
    rounds: int
    patience: int | None
    aggregations: dict[StrategyName, Aggregation]
    computes_gains: bool

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle)

    @property
    def activity(self) -> str:
        return "loading data"

    @property
    def inputs(self) -> Inputs:
        of_task = Inputs.of_task(self.study.task, self.code_dir)
        paths = [*of_task.paths, *Inputs.of_data(self.shards).paths]
        for data in self.shards:
            paths += _find_paths(data.node_config or {})
        return Inputs(paths=tuple(dict.fromkeys(paths)), code_dir=of_task.code_dir, python=self.python)

    def run(self, caller: Caller) -> SimulationResult:
        study = replace(self.study, rounds=replace(self.study.rounds, last=self.rounds, patience=self.patience))
        program = self.bundle if study.task.is_script else None
        curves: dict[StrategyName, Curve] = {}
        events: dict[StrategyName, Events] = {}

        with (
            code_folder(None if program else self.bundle, study.task, self.code_dir) as code,
            _open_simulation(study, self.shards, code, program, Machine(python=self.python)) as simulation,
        ):
            for name, aggregation in self.aggregations.items():
                for metrics in simulation.run(self.rounds, aggregation):
                    trained = simulation.trained_rounds[-1]
                    events[name] = simulation.events
                    caller.progress(f"{name}: {trained} of {self.rounds} rounds", trained, self.rounds)
                    # A repeat after a rollback evaluates an earlier round's model.
                    curves.setdefault(name, {}).setdefault(trained, with_margins(study, metrics, len(self.shards)))
            gains = list(simulation.gains()) if self.computes_gains else []
        return SimulationResult(names=list(simulation.names), curves=curves, events=events, gains=gains)


def _find_paths(node_config: Mapping[str, object]) -> list[Path]:
    """Return the absolute paths among the values, except top-level directories such as /tmp."""
    paths = [Path(value) for value in node_config.values() if isinstance(value, str)]
    return [path for path in paths if path.is_absolute() and len(path.parents) > 1]


@contextlib.contextmanager
def _open_simulation(
    study: Study, shards: Sequence[Data], code: Path | None, program: Bundle | None, machine: Machine
) -> Iterator[Simulation]:
    """Load the data and yield the simulation. The data cache is deleted on exit."""
    with tempfile.TemporaryDirectory(prefix="p2pfl-node.simulate.") as cache, contextlib.ExitStack() as stack:
        programs = []
        for number, data in enumerate(shards) if program else ():
            name, settings = f"site{number}", SiteSettings(data, machine, code)
            site = ProgramSite(study, cast(Bundle, program), settings, name, Path(cache, name))
            programs.append(stack.enter_context(site.serving()))
        try:
            simulation = Simulation(study, shards, Path(cache), code, programs)
        except InvalidValueError as error:
            if not error.needs_format:
                raise
            raise OperatorError(f"{error}. A simulation has no node.toml: pass --decimal or --date-format") from None
        yield simulation
