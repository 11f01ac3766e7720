"""Starts studies: this site's trainer creates the initial model, then the leader commits the study with it."""

import asyncio
import functools
from collections import Counter
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, Monotonic
from appliance.common.study import FirstModel, Study, problem_of, problem_with_first
from appliance.config.study_file import OTHER_STUDY, load_study, read_initial
from appliance.node.core import NodeCore
from appliance.node.dispatcher import Dispatcher
from appliance.node.executor import Executor
from appliance.node.services import Services
from appliance.protocol.requests import StartStudy
from appliance.protocol.versioning import fitted
from appliance.rounds.timing import Backoff
from appliance.site.work import WorkOrder

OTHERS_AFTER_S = 10.0
"""The leader starts the cluster's first study. If it has not done so after this delay, followers try."""


class StudyStarter:
    """Starts the studies that operators submit, and the first study of a new cluster. Runs on the event loop.

    Args:
        first_study_file: the file of the cluster's first study, if this node has one.
    """

    def __init__(
        self, core: NodeCore, shells: Services, errands: Executor, conductor: Dispatcher, first: Path | None
    ) -> None:
        self._core = core
        self._shells = shells
        self._errands = errands
        self._conductor = conductor
        self._first = first
        self._retry = Backoff(first_s=5.0, most_s=60.0)
        self._is_starting = False
        self._making: set[asyncio.Future[FirstModel]] = set()

    def close(self) -> None:
        """Fail all pending initial models, because the node is stopping or pausing for a full disk."""
        for made in self._making:
            _fail(made, OperatorError("this node stopped before it created the study's initial model; try again"))

    @property
    def is_beginning(self) -> bool:
        """Whether the cluster has never had a study, and this node is configured to start the first one."""
        return self._first is not None and not self._core.studies.had_any

    def tick(self) -> None:
        """Start the first study if the cluster has never had one."""
        core, now = self._core, self._shells.clock()
        if self._first is None or core.studies.had_any:
            self._errands.mended("study")
            self._first = None
        elif not self._is_starting and core.is_member and self._may_start(now) and self._retry.due(now):
            self._retry.schedule(now)
            self._is_starting = True
            self._errands.keep(self._start_first(self._first))

    def _may_start(self, now: Monotonic) -> bool:
        core = self._core
        return core.is_leading or (core.leader is not None and now > core.leader_since + OTHERS_AFTER_S)

    async def _start_first(self, file: Path) -> None:
        try:
            study = await asyncio.to_thread(load_study, file)
            content = await asyncio.to_thread(read_initial, study, file.parent)
            await self.start(study, None if content is None else await self.keep(content))
        except OperatorError as error:
            if not self._core.studies.had_any:
                self._errands.failed("study", error)
        finally:
            self._is_starting = False

    async def keep(self, content: bytes) -> Digest:
        """Store and pin the initial model of a study that is about to start."""
        digest = await asyncio.to_thread(self._shells.models.put, content)
        self._core.pinned[digest] += 1
        return digest

    async def start(self, study: Study, initial: Digest | None) -> None:
        """Start a study in the cluster, and return once it is committed.

        ``initial``: the result of ``store_initial_model``, if ``study.initial`` names a file.

        Raises:
            OperatorError: the study can't be started. Nothing was committed, unless the message says otherwise.
        """
        pins = Counter[Digest]() if initial is None else Counter([initial])
        try:
            problem = self._core.studies.refusal(study.name) or problem_of(study, len(self._shells.mesh.peers) + 1)
            if problem:
                raise OperatorError(problem)
            self._conductor.protocols.check(study)
            first = await self._make_first_model(study, initial or self._base(study))
            if problem := problem_with_first(study, first):
                raise OperatorError(problem)
            pins[first.digest] += 1
            self._core.pinned[first.digest] += 1
            self._conductor.model_stored(first.digest)
            first = fitted(first, self._shells.mesh.level, "StartStudy.first")
            await self._conductor.requests.ask(StartStudy(study, first))
        finally:
            self._core.pinned -= pins

    def _base(self, study: Study) -> Digest | None:
        """Return the model of another study that this one starts from; None for a newly initialized model."""
        if study.initial is None:
            return None
        if not study.initial.startswith(OTHER_STUDY):
            raise OperatorError(f"initial: the file {study.initial} was not uploaded with the study")
        name = study.initial.removeprefix(OTHER_STUDY)
        other = self._core.studies.by_name.get(name)
        if other is None or other.lineage.head is None:
            raise OperatorError(f"initial: there is no study {name} that has a model; see p2pfl-node study list")
        best = other.lineage.head if other.lineage.best is None else other.lineage.best[0]
        if best.digest not in self._core.stored:
            raise OperatorError(
                f"initial: the best model of {name} is not on this node; start the study on another node"
            )
        return best.digest

    async def _make_first_model(self, study: Study, base: Digest | None) -> FirstModel:
        made: asyncio.Future[FirstModel] = asyncio.get_running_loop().create_future()
        work = self._shells.participant_work
        work.pause()  # training in progress resumes afterwards
        assignment = work.assign(WorkOrder("first", self._core.studies.next_round, base, study))
        make = functools.partial(work.make_first_model, assignment)
        self._shells.participant.submit(make, functools.partial(_finish, made), functools.partial(_fail, made))
        self._making.add(made)
        try:
            return await made
        finally:
            self._making.discard(made)


# The future may be done already: its waiter was cancelled, or ``close`` failed it.


def _finish(made: asyncio.Future[FirstModel], model: FirstModel) -> None:
    if not made.done():
        made.set_result(model)


def _fail(made: asyncio.Future[FirstModel], error: Exception) -> None:
    if not made.done():
        made.set_exception(error)
