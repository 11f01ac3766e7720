"""The sites of one simulated run. All of their state is in a new directory, so that no run affects another."""

import contextlib
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from appliance.common.ids import NodeName
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.simulation import workers
from appliance.simulation.program_site import ProgramSite
from appliance.simulation.site import SiteSetup, SiteTrainer, naming_site
from appliance.simulation.small_trees import is_small_tree_study
from appliance.study_setup.base_model import Producer
from appliance.trainer.datasets import builtin
from appliance.trainer.programs.fork_client import ForkServers

FORK_SERVERS = ForkServers()
"""A caller that runs several groups keeps these ``running``, so that the groups share a script's imports."""
T = TypeVar("T")


class SiteGroup:
    """Gives work to several sites at once.

    Attributes:
        task_sites: the sites that use the built-in trainer; empty if a program does the sites' work.
        program_sites: the sites at which a program does the work, in the latest ``running``.
        labels: what messages call each site.
    """

    def __init__(
        self,
        study: Study,
        setups: Sequence[SiteSetup],
        cache: Path,
        *,
        program: Bundle | None,
        producer: Producer | None,
        needs_new_process: bool,
    ) -> None:
        """``needs_new_process``: whether the task's module may have state from an earlier run."""
        cache.mkdir(parents=True, exist_ok=True)
        self.directory = Path(tempfile.mkdtemp(prefix="", dir=cache)).absolute()
        self.task_sites: dict[NodeName, workers.WorkerSite] = {}
        self.program_sites: dict[NodeName, ProgramSite] = {}
        self.labels = {setup.name: setup.label for setup in setups}
        self._study = study
        self._setups = setups
        self._program = program
        self._parallel_sites = workers.count_cores()
        if program is not None:
            return

        datasets = []
        for setup in setups:
            with naming_site(setup.label):
                datasets.append(builtin.find_data(study, setup.datasets))

        if needs_new_process or workers.has_working_directory_changed():
            workers.stop_workers()
        self._parallel_sites = workers.count_workers(needs_new_process=needs_new_process)  # 0 means in this process
        if is_small_tree_study(study, datasets):
            self._parallel_sites = 0

        shards = []
        for number, (setup, data) in enumerate(zip(setups, datasets, strict=True)):
            directory = self.directory / str(number)
            worker = number % self._parallel_sites if self._parallel_sites else None
            self.task_sites[setup.name] = workers.WorkerSite(
                study=study, setup=setup, directory=directory, producer=producer, worker=worker
            )
            shards.append((data, directory / "data"))
        builtin.prepare_all(shards)

    @contextlib.contextmanager
    def running(self) -> Iterator[dict[NodeName, SiteTrainer]]:
        """Yield the sites. Afterwards, end their programs, and any work that an error has interrupted."""
        sites: dict[NodeName, SiteTrainer] = dict(self.task_sites)
        with contextlib.ExitStack() as stack:
            if self._program is not None:
                stack.enter_context(FORK_SERVERS.running())
                for number, setup in enumerate(self._setups):
                    directory = self.directory / str(number)
                    with naming_site(setup.label):
                        site = ProgramSite(self._study, self._program, setup, directory, fork_servers=FORK_SERVERS)
                    sites[setup.name] = stack.enter_context(site.serving())
                    self.program_sites[setup.name] = site

            try:
                yield sites
            except (Exception, KeyboardInterrupt):
                workers.stop_workers()
                raise

    def map(self, work: Callable[[NodeName], T], names: Sequence[NodeName]) -> Iterator[T]:
        """Yield each site's result, in order. Only a few results are in memory at once."""

        def run(name: NodeName) -> T:
            with naming_site(self.labels[name]):
                return work(name)

        if not self._parallel_sites:
            yield from map(run, names)
            return

        threads = ThreadPoolExecutor(self._parallel_sites)
        pending: deque[Future[T]] = deque()
        try:
            for name in names:
                pending.append(threads.submit(run, name))
                if len(pending) > 2 * self._parallel_sites:
                    yield pending.popleft().result()
            while pending:
                yield pending.popleft().result()
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
