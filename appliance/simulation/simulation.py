"""Simulates a study on many sites with a cluster's work orders, trainers and rules, but without nodes or a network.

Elections, site failures, encryption and network costs are not simulated.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, compute_digest
from appliance.federation.runtime.work_results import local_counts
from appliance.federation.studies.state import StudyState
from appliance.protocol.bundle import Bundle
from appliance.protocol.model_metadata import FINAL_EVALUATION, STATISTICS_ROUND, TRAINING_ROUND, Gain, Metrics
from appliance.protocol.settings import Aggregation, Data
from appliance.protocol.study import Study
from appliance.simulation.alone import count_personal_epochs, train_alone
from appliance.simulation.events import Events
from appliance.simulation.leader import SimulatedLeader
from appliance.simulation.log import SimulatedLog
from appliance.simulation.script_sums import run_sums
from appliance.simulation.secure_sum import SiteBehavior
from appliance.simulation.site import SiteSetup, create_initial_model, naming_site
from appliance.simulation.site_group import SiteGroup
from appliance.simulation.site_result import SiteResult
from appliance.study_setup.base_model import BaseModel
from appliance.study_setup.start_rules import validate_initial_model
from appliance.study_setup.study_variant import study_variant

ScriptEnd = Literal["never", "if personal", "always"]
"""When a script may run to its end after the last round. Its personal epochs and the code after its loop run then."""


class Simulation:
    """A study on simulated sites, which train on all CPU cores unless the study is small. Methods raise OperatorError.

    Attributes:
        names: the sites' names.
        best_model, last_model, events: the best model, the newest model and the events of the last run.
        trained_rounds: for each result of the last run, the training rounds before it. A rollback repeats a number.
        site_results: each site's results in the last run.
        has_ended_scripts: whether the last run has let the scripts run to their end.
    """

    def __init__(
        self,
        study: Study,
        sites: Sequence[Data | SiteSetup],
        cache: Path,
        code: Path | None = None,
        *,
        bundle: Bundle | None = None,
        base: BaseModel | None = None,
    ) -> None:
        """
        Args:
            sites: the first site starts the study. Sites that are given as data are named site0, site1 and so on.
            cache: a directory for the sites' state, which the caller removes.
            code: the directory of the task's module, for the sites that are given as data.
            bundle: the script or Flower app that does the sites' work.
            base: the model that ``study.initial`` names.
        """
        lacks_base = study.initial is not None and base is None
        has_unused_base = study.initial is None and base is not None
        if lacks_base or has_unused_base:
            raise ValueError("a study has a base model if, and only if, it sets initial")

        self._study = study
        self._cache = cache
        self._code = code
        self._bundle = bundle
        self._base = base
        self._setups = [self._setup(number, site) for number, site in enumerate(sites)]
        self._latest: tuple[SiteGroup, SimulatedLog] | None = None

        self.names = [setup.name for setup in self._setups]
        self.events = Events()
        self.trained_rounds: list[int] = []
        self.site_results: dict[NodeName, SiteResult] = {}
        self.has_ended_scripts = False
        self.best_model = b""
        self.last_model = b""

    def run(
        self, rounds: int, aggregation: Aggregation, behavior: SiteBehavior | None = None, *, end: ScriptEnd = "never"
    ) -> Generator[Metrics, None, None]:
        """Train for up to ``rounds`` rounds. Yield the metrics of each round's base model, then of the last model.

        These metrics cover the whole validation sets of all sites. The study's rules see only what a cluster would. As
        in a cluster, a round that is rolled back does not count, and repeated failures pause the study; see ``events``.
        """
        study = study_variant(self._study, rounds, aggregation)
        with self._start(study, behavior or SiteBehavior()) as leader:
            log = leader.log
            self.events = leader.events
            self.trained_rounds = []

            while log.state.state == "open":
                if log.plan.kind == STATISTICS_ROUND:
                    leader.run_round()
                    continue

                # The first round's base is the initial model. Caching it saves ``initial_model`` from starting a run.
                if not self.trained_rounds:
                    self.initial_model = log.head

                self.trained_rounds.append(log.state.trained_rounds)
                counts = leader.run_round()
                self.best_model = log.best
                self.last_model = log.head
                yield _metrics(counts)

            group, _ = self._latest_run()
            self.site_results = {}
            for name, counts in leader.site_counts.items():
                site = group.program_sites.get(name)
                has_repeats = site is not None and site.has_repeated_persons
                self.site_results[name] = SiteResult(
                    global_model=leader.local_metrics[name] or counts.metrics(by_class=True),
                    has_few_persons=has_repeats or name in leader.events.withholding,
                )
            self.has_ended_scripts = False
            if end != "never" and log.state.state == "finished":
                self._finish_scripts(end)

    def _finish_scripts(self, end: ScriptEnd) -> None:
        group, _ = self._latest_run()
        has_personal_epochs = count_personal_epochs(self.initial_model) > 0
        if end == "if personal" and not has_personal_epochs:
            return

        def finish_at(name: NodeName) -> SiteResult:
            site = group.program_sites[name]
            failure = site.finish(has_personal_epochs=has_personal_epochs)
            result = self.site_results.get(name, SiteResult())
            return replace(result, personalized=site.personalized, failure=failure)

        self.site_results = dict(zip(self.names, list(group.map(finish_at, self.names)), strict=True))
        self.has_ended_scripts = True

    def train_scripts_alone(self) -> Generator[NodeName, None, None]:
        """Add ``alone`` to the last run's ``site_results``. Yield each site that is done. One script runs per core."""
        _, log = self._latest_run()
        study = log.state.study
        training = [setup for setup in self._setups if study.trains_at(setup.name)]
        group = self._create_group(study, [dataclasses.replace(each, alias=f"{each.label} alone") for each in training])
        names = list(group.labels)

        def train_at(name: NodeName) -> SiteResult:
            site = group.program_sites[name]
            result = self.site_results.get(name, SiteResult())
            try:
                return replace(result, alone=train_alone(site, name, study, self._base, log.state.trained_rounds))
            except OperatorError as error:  # the federated results still hold
                site.end_program()
                return replace(result, failure=result.failure or f"training alone has failed: {error}")

        with group.running():
            for name, result in zip(names, group.map(train_at, names), strict=True):
                self.site_results[name] = result
                yield name

    @functools.cached_property
    def initial_model(self) -> bytes:
        """The model that training starts from, with the pooled column statistics of all sites."""
        with self._start(self._study, SiteBehavior()) as leader:
            if leader.log.plan.kind == STATISTICS_ROUND:
                leader.run_round()
            return leader.log.head

    def create_initial_model(self) -> bytes:
        """Return the first site's initial model, without running any round."""
        with self._start(self._study, SiteBehavior()) as leader:
            return leader.log.head

    @property
    def state(self) -> StudyState:
        """The study's state after the last run."""
        _, log = self._latest_run()
        return log.state

    @property
    def workspaces(self) -> list[Path]:
        """The working directory of each site's program in the last run."""
        group, _ = self._latest_run()
        return [site.workspace for site in group.program_sites.values()]

    @property
    def trainer_dirs(self) -> list[Path]:
        """The directory of each site's built-in trainer in the last run."""
        group, _ = self._latest_run()
        return [site.directory for site in group.task_sites.values()]

    @property
    def personalizing(self) -> list[NodeName]:
        """The sites that train, and have not turned off ``trainer.personalization``."""
        training = [setup for setup in self._setups if self._study.trains_at(setup.name)]
        return [setup.name for setup in training if setup.machine.personalization]

    def gains(self) -> list[tuple[Gain, int]]:
        """Return for each personalizing site the best model's gain over its local model, and its training set size."""
        group, _ = self._latest_run()
        names = [name for name in group.task_sites if name in self.personalizing]

        def gain_at(name: NodeName) -> tuple[Gain, int]:
            return group.task_sites[name].gain(self.best_model)

        with group.running():
            return list(group.map(gain_at, names))

    def train_local_only(self, rounds: int) -> list[Metrics]:
        """Train a local-only model at each site. Return each model's metrics on all sites' validation sets."""
        return self._train_alone(self._setups, rounds)

    def train_centralized(self, data: Data, rounds: int) -> Metrics:
        """Train a centralized model on the pooled ``data``. Return its metrics on all sites' validation sets."""
        extra_site = self._setup(number=len(self._setups), site=data)
        return self._train_alone([extra_site], rounds)[0]

    def evaluate(self, model: bytes) -> Metrics:
        """Evaluate a model on the union of all sites' validation sets."""
        group, log = self._latest_run()
        digest = compute_digest(model)

        def evaluate_at(name: NodeName) -> Counts:
            order = log.work_order(name, FINAL_EVALUATION, digest)
            submission = sites[name].execute(order, model)
            return local_counts(order, submission.result)

        with group.running() as sites:
            site_counts = group.map(evaluate_at, self.names)
            total = sum(site_counts, start=Counts.empty_for(log.state.initial))
            return _metrics(total)

    def _train_alone(self, setups: Sequence[SiteSetup], rounds: int) -> list[Metrics]:
        """Train one model for each setup, without aggregation. Return the metrics on all sites' validation sets."""
        initial_model = self.initial_model
        _, log = self._latest_run()
        group = self._create_group(log.state.study, setups)

        def train_at(name: NodeName) -> bytes:
            model = initial_model
            for number in range(1, rounds + 1):
                order = log.work_order(name, TRAINING_ROUND, compute_digest(model))
                order = replace(order, study_round=number, schedule_round=number, min_updates=1)
                model = sites[name].execute(order, model).weights
            return model

        with group.running() as sites:
            models = list(group.map(train_at, list(sites)))
        return [self.evaluate(model) for model in models]

    @contextlib.contextmanager
    def _start(self, study: Study, behavior: SiteBehavior) -> Iterator[SimulatedLeader]:
        """Start the study on new sites."""
        group = self._create_group(study, self._setups)
        with group.running() as sites:
            if study.task.sums and group.program_sites:
                run_sums(study, group)
            with naming_site(self._setups[0].label):
                initial, model = create_initial_model(sites[self.names[0]], study, self._base)
            validate_initial_model(study, initial)

            log = SimulatedLog(study, initial, model, self.names)
            self._latest = group, log
            yield SimulatedLeader(log, group, sites, behavior)

    def _latest_run(self) -> tuple[SiteGroup, SimulatedLog]:
        """Return the sites and the log of the latest run. If there was no run, start the study to create them."""
        if self._latest is not None:
            return self._latest
        with self._start(self._study, SiteBehavior()):
            return self._latest_run()

    def _create_group(self, study: Study, setups: Sequence[SiteSetup]) -> SiteGroup:
        return SiteGroup(
            study,
            setups,
            self._cache,
            program=self._bundle,
            producer=None if self._base is None else self._base.producer,
            needs_new_process=self._latest is not None and not study.task.is_built_in,
        )

    def _setup(self, number: int, site: Data | SiteSetup) -> SiteSetup:
        if isinstance(site, SiteSetup):
            return site
        return SiteSetup(name=f"site{number}", datasets={self._study.task.data: site}, code_dir=self._code)


def _metrics(counts: Counts) -> Metrics:
    return counts.metrics() or Metrics(accuracy=0.0, loss=0.0, samples=0)
