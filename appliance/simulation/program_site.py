"""A site whose work is done by a bundle's program, for ``check`` and ``simulate``. It serves the real site API."""

import asyncio
import contextlib
import logging
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from appliance.common.clock import system_clock
from appliance.common.errors import ApplianceError, NoStepError, OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.consent.privacy_limit import find_budget_conflict
from appliance.federation.runtime.job_dependencies import StudyCode
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import UpdateStore
from appliance.node.api.site_server import serve_site_api
from appliance.node.api.work_queue import WorkQueue
from appliance.protocol.bundle import Bundle
from appliance.protocol.model_metadata import FINAL_EVALUATION, TRAINING_ROUND, Metrics
from appliance.protocol.notices import merge_notices
from appliance.protocol.study import Study
from appliance.protocol.transcript import Transcript
from appliance.simulation.site import SiteSetup, Submission
from appliance.site.client import SOCKET
from appliance.site.own_model import SIMULATION_VARIABLE
from appliance.site.script_sums import ScriptSums
from appliance.site.work_orders import Assignment, SiteInfo, WorkOrder
from appliance.trainer.datasets.builtin import find_data
from appliance.trainer.privacy.script_account import ScriptAccount
from appliance.trainer.programs.bootstrap import start_up_marker
from appliance.trainer.programs.closed_dataset import find_trial_boundary
from appliance.trainer.programs.echo import LineEcho
from appliance.trainer.programs.fork_client import ForkServers
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.script_end import MIN_LIMIT_S
from appliance.trainer.programs.site_settings import SiteSettings
from appliance.trainer.units.server import ScriptLedger

POLL_INTERVAL_S = 0.05
FAILURE_EXIT_TIMEOUT_S = 1.0
"""A program that has reported a failure itself may be about to print its traceback."""

IsEnough = Callable[[Assignment, float], bool]
"""Takes a work, and the seconds since the program has taken it."""

logger = logging.getLogger(__name__)


class WorkCutShortError(ApplianceError):
    """The caller of ``ProgramSite.execute`` has seen enough of a work, and the program was ended."""


class ProgramSite:
    """A ``SiteTrainer`` with all of its state in ``folder``."""

    def __init__(
        self,
        study: Study,
        bundle: Bundle,
        setup: SiteSetup,
        folder: Path,
        *,
        label: str | None = None,
        uses_terminal: bool = False,
        fork_servers: ForkServers | None = None,
    ) -> None:
        """Raises OperatorError if the site lacks the study's dataset, or its privacy budget excludes the study.

        Args:
            label: precedes each line of the program's output. None stands for the site's label.
            uses_terminal: whether the program reads and writes the terminal itself, so that a debugger works.
            fork_servers: start the script if they can. They must be running.
        """
        if conflict := find_budget_conflict(study, setup.datasets):
            raise OperatorError(conflict)

        self.settings = SiteSettings(
            data=find_data(study, setup.datasets), machine=setup.machine, code_dir=setup.code_dir
        )
        self._study = study
        self._trial_boundary = find_trial_boundary(self.settings, study.task.data, setup.datasets, folder)
        self._bundle = bundle
        self._name = setup.name
        self._label = setup.label if label is None else label
        self._uses_terminal = uses_terminal
        self._fork_servers = fork_servers
        self._allows_any_metric = setup.allows_any_metric
        self._notices: dict[str, str] = {}
        self._folder = folder
        self._account = ScriptAccount(folder / "privacy", study, lambda: setup.datasets)  # never the real ledger
        self._models = ModelStore(folder / "models")
        self._updates = UpdateStore(folder / "update")
        self._sums = ScriptSums(state="own" if study.task.sums else "undeclared")
        self._program: Program | None = None
        self._is_stopping = False
        self._has_trained = False
        self.workspace = folder / "workspace"
        self.evaluation_failure = ""
        """Why the program has last submitted work without metrics; empty if it never has."""
        self.has_repeated_persons = False
        self.is_restartable = False
        """See ``Assignment``. The program declares it with its initial model."""
        self.has_small_class = False
        """See ``SharedPersons``, for the latest work."""
        self.without_advance_s = 0.0
        """The longest time for which the latest work did not advance. As on a node, the start-up does not count."""
        self.device = ""
        """The device and the peak memory that the program has named, in its latest training if it has trained."""
        self.steps = 0
        """The optimizer steps of the latest training."""
        # The kernel kills a program when the thread that started it ends.
        self._launcher_thread = ThreadPoolExecutor(max_workers=1)

    @contextlib.contextmanager
    def serving(self) -> Iterator["ProgramSite"]:
        """Serve the site API in a thread, and end the program afterwards."""
        started = queue.SimpleQueue[WorkQueue | OperatorError]()
        stop = threading.Event()

        def run_server() -> None:
            asyncio.run(self._serve(started, stop))

        thread = threading.Thread(target=run_server, daemon=True)
        thread.start()
        queue_or_error = started.get()
        if isinstance(queue_or_error, OperatorError):
            raise queue_or_error
        self._queue = queue_or_error

        try:
            yield self
        finally:
            self._is_stopping = True
            for assignment in self._queue.unfinished:
                assignment.cancel("stop")
            self.end_program()
            self._launcher_thread.shutdown()
            stop.set()
            thread.join()

    async def _serve(self, started: queue.SimpleQueue[WorkQueue | OperatorError], stop: threading.Event) -> None:
        """Serve the site API until ``stop`` is set. Put its work queue, or the error, into ``started``."""
        evaluations = EvaluationStore(self._folder / "evaluations")
        try:
            async with serve_site_api(
                self._models, self._updates, evaluations, state=self._folder, max_bytes=None, clock=system_clock
            ) as work:
                work.info = SiteInfo(name=self._name, studies={self._study.name: "open"})
                work.code = StudyCode(
                    read_bundle=lambda _: self._bundle,
                    list_server_apps=list,  # returns no studies
                    on_outcome=lambda _: asyncio.sleep(0),  # ignores the outcome
                    find_sums=lambda _: self._sums,
                )
                started.put(work)
                await asyncio.to_thread(stop.wait)
        except OperatorError as error:
            started.put(error)

    def execute(self, order: WorkOrder, base: bytes | None, *, is_enough: IsEnough | None = None) -> Submission:
        """See ``SiteTrainer.execute``. Raises WorkCutShortError once ``is_enough`` returns True."""
        digest = None
        if base is not None:
            digest = self._models.put(base)
        self._models.mark_for_deletion(self._models.digests() - {digest, self._sums.transcript})
        self._models.delete_marked()

        if self._study.is_private_script:
            order = replace(order, recorded_studies=())
        assignment = Assignment(order)
        assignment.allows_any_metric = self._allows_any_metric
        waiter = threading.Thread(target=self._enqueue, args=(assignment,), daemon=True)
        waiter.start()
        try:
            self._run_program(assignment, is_enough)
            result = assignment.wait()
            if self._study.is_private_script and order.kind == FINAL_EVALUATION:
                self._wait_for_evaluation()
        except OperatorError as error:
            if error.kind == NoStepError.kind:  # the program keeps running, and may train again
                raise NoStepError.from_fields(error.fields) from None
            if self._program is not None:
                self._program.wait(FAILURE_EXIT_TIMEOUT_S)
            for text in assignment.notices.values():  # the simulation ends without its summary
                logger.warning("%s", wrap(escape_unprintable(f"{self._label or self._name}: {text}."), width=80))
            raise
        if result is None:
            raise OperatorError("the program was stopped")
        if assignment.problem_kind == "evaluation":
            self.evaluation_failure = assignment.problem
            logger.warning("%s: %s", self._name, assignment.problem)

        if order.kind == TRAINING_ROUND:
            self.steps = 0 if assignment.steps is None else assignment.steps.done
        if order.kind == TRAINING_ROUND or not self._has_trained:
            self.device = assignment.device
        self._has_trained |= order.kind == TRAINING_ROUND
        self.has_repeated_persons |= assignment.persons.max_rows > 1
        self.is_restartable |= assignment.is_restartable
        self.has_small_class = assignment.persons.has_small_class
        weights = self._updates.weights.require(result.digest, "the program's result")
        self._updates.discard_weights(result.digest)
        self._notices = merge_notices(self._notices, assignment.notices)
        return Submission(
            result=result,
            weights=weights,
            may_overlap=assignment.overlap == "unknown",
            notices=self._notices,
            metric_names=assignment.metric_names,
            local_metrics=self._local_metrics(order),
        )

    def set_totals(self, transcript: Transcript) -> None:
        """Let ``federated_sum`` return these totals, instead of the site's own values."""
        digest = self._models.put(transcript.encode())
        self._sums = ScriptSums(state="summing" if transcript.result is None else "recorded", transcript=digest)

    def _wait_for_evaluation(self) -> None:
        """Wait for a private script, which submits first and evaluates afterwards. Raises OperatorError."""
        program = self._program
        while program is not None and not self._queue.is_polled:
            status = self._wait(program)
            if status:
                raise program.failure().to_error("the program fails: ")
            if status is not None:
                return

    def _local_metrics(self, order: WorkOrder) -> Metrics | None:
        """Return what a private script's ``evaluate`` has given for a work's base model, if anything."""
        evaluation = self._queue.evaluations.get(self._study.name)
        if not self._study.is_private_script or evaluation is None or evaluation.model != order.base:
            return None
        return evaluation.metrics

    @property
    def personalized(self) -> Metrics | None:
        """The metrics that the script has reported after its personal epochs; None if it has reported none."""
        evaluation = self._queue.evaluations.get(self._study.name)
        if evaluation is None or evaluation.gain is None:
            return None
        return evaluation.gain.own

    def finish(self, *, has_personal_epochs: bool) -> str:
        """Tell the script that its study has finished, and wait for its end. Return why it has failed, or else ""."""
        self._queue.info = replace(self._queue.info, studies={self._study.name: "finished"})
        program = self._program
        if program is None:
            return ""

        limit_s = max(self._study.rounds.deadline_s, MIN_LIMIT_S)
        deadline = system_clock() + limit_s
        while (status := self._wait(program)) is None and system_clock() < deadline:
            if has_personal_epochs and self.personalized is None:  # like a round, they have no time limit here
                deadline = system_clock() + limit_s

        failure = ""
        if status is None:
            failure = f"the code after the loop was killed after {limit_s:g} s; raise rounds.deadline_s in a study file"
        elif status != 0:
            failure = f"the script fails after the last round: {program.failure()}"
        self.end_program()
        return failure

    def end_program(self) -> None:
        """End the program, and complete its workspace."""
        self._launcher_thread.submit(self._close_program).result()  # after any start that is in progress

    def _wait(self, program: Program) -> int | None:
        """Wait briefly for the program's exit status. Raises OperatorError once ``serving`` has ended."""
        if self._is_stopping:
            raise OperatorError("the program was stopped")
        return program.wait(POLL_INTERVAL_S)

    def _run_program(self, assignment: Assignment, is_enough: IsEnough | None) -> None:
        """Keep the program running until the assignment is done. Raises OperatorError if the program fails."""
        program = self._program
        is_newly_started = program is None
        if program is None:
            program = self._launcher_thread.submit(self._start_program).result()

        self.without_advance_s = 0.0
        advances = assignment.advances
        advanced_at = system_clock()
        taken_at = advanced_at
        while not assignment.is_done:
            exit_status = self._wait(program)
            is_starting = not assignment.is_with_trainer or start_up_marker(program.scratch).exists()
            if is_starting or assignment.advances != advances:
                advances = assignment.advances
                advanced_at = system_clock()
            self.without_advance_s = max(self.without_advance_s, system_clock() - advanced_at)

            if is_starting:
                taken_at = system_clock()
            if is_enough is not None and exit_status is None and is_enough(assignment, system_clock() - taken_at):
                program.kill()
                raise WorkCutShortError

            if exit_status is None or assignment.is_done:
                continue
            if exit_status != 0 or is_newly_started:
                raise program.failure().to_error("the program fails: ")

            # A program may exit after each assignment. This exit followed an earlier assignment, so start it again.
            program.close()
            program = self._launcher_thread.submit(self._start_program).result()
            is_newly_started = True

    def _close_program(self) -> None:
        if self._program is not None:
            self._program.close()
        self._program = None

    def _enqueue(self, assignment: Assignment) -> None:
        with contextlib.suppress(OperatorError):  # ``execute`` gets the same error from the assignment
            self._queue.run(assignment)

    def _create_program(self) -> Program:
        return Program(self._study, self._bundle, self.settings, self._folder)

    def _start_program(self) -> Program:
        self._program = self._create_program()
        self._program.trial_boundary = self._trial_boundary
        self._program.fork_servers = self._fork_servers
        self._program.variables[SIMULATION_VARIABLE] = "1"
        echo = None if self._uses_terminal else LineEcho(self._label)
        ledger = ScriptLedger(count=self._account.count, begin=self._account.begin)
        self._program.start_training(self.workspace, self._folder / SOCKET, echo, ledger)
        return self._program
