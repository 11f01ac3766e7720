"""One run of an ``AloneOrder``, until it is done or must yield. The next run continues after the last round."""

import contextlib
import logging
import shutil
import signal
import time

from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import read_metadata
from appliance.common.clock import system_clock
from appliance.common.errors import ApplianceError, NodeGoneError, OperatorError
from appliance.protocol.gain_reports import GainRecord
from appliance.protocol.model_metadata import FINAL_EVALUATION
from appliance.simulation.alone import LocalOnlyModel, begin_alone, finish_alone, train_round
from appliance.simulation.alone_on_node.confined_site import ConfinedSite, Directories
from appliance.simulation.alone_on_node.progress import load_progress, save_progress
from appliance.simulation.alone_on_node.sharing import select_shared
from appliance.site.alone_orders import AloneOrder, AloneResult
from appliance.site.client import Site
from appliance.site.work_orders import SiteInfo, WorkOrder
from appliance.study_setup.base_model import BaseModel
from appliance.trainer.confinement.boundary import prepare_directories
from appliance.trainer.loading.bundle_folder import fetch_bundle
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR
from appliance.trainer.loading.workspace import alone_state_path, alone_workspace_path
from appliance.trainer.process.alone_process import fetch_orders, send_result
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.dry_run_process import REQUEST_TIMEOUT_S
from appliance.trainer.process.task_process import ProcessSetup
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.programs.output_log import LOG_FILE
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.program_data import ProgramData
from appliance.trainer.programs.runner import POLL_INTERVAL_S, ProgramRunner

log = logging.getLogger(__name__)


class _YieldError(ApplianceError):
    """The run must end now. The text says why."""


class _ChangedDataError(ApplianceError):
    """The site no longer has the rows on which it evaluated the global model."""


class AloneRun:
    """Runs in its own process, whose signal handlers it sets."""

    def __init__(self, setup: ProcessSetup, order: AloneOrder) -> None:
        self._setup = setup
        self._order = order
        self._node = Site(setup.socket, REQUEST_TIMEOUT_S)
        self._runner = ProgramRunner(
            approvals=TrainerApprovals(setup.approvals, setup.directory, setup.read_datasets),
            settings_for=setup.program_settings,
            read_datasets=setup.read_datasets,
            socket=setup.socket,
            directory=setup.directory,
            hand_over=lambda: None,  # this process has no work to leave
        )
        self._directories = Directories(
            root=alone_state_path(setup.directory, order.ending),
            workspace=alone_workspace_path(setup.directory, order.study),
            scratch=setup.directory / SCRATCH_DIR,
        )
        self._progress = self._directories.root / "progress"

        self._is_stopping = False
        self._is_restartable = True
        self._may_train = True
        self._next_check_at = 0.0

    def run(self) -> None:
        """Train, and give the node the result, unless the run must yield. Raises OperatorError."""
        signal.signal(signal.SIGTERM, self._on_termination)
        name = self._order.study.name
        try:
            result = self._train()
        except (_YieldError, NodeGoneError) as reason:
            log.info("study %s: training alone has stopped, because %s", name, reason)
            return
        except _ChangedDataError:
            log.warning("study %s: not training alone, because the data has changed since the study", name)
            result = AloneResult(record=GainRecord(ending=self._order.ending, state="other rows"))

        try:
            send_result(self._node, result)
        except OperatorError as error:  # the next run only evaluates again
            log.warning("study %s: the node has not stored the result of training alone: %s", name, error)
            return
        log.info("study %s: training alone has ended", name)
        shutil.rmtree(self._directories.root, ignore_errors=True)

    def _on_termination(self, *_: object) -> None:
        self._is_stopping = True

    def _train(self) -> AloneResult:
        order = self._order
        self._check_site()
        settings = self._setup.program_settings(order.study)
        bundle = fetch_bundle(self._node, order.study.task)
        data = self._open_data()
        model = self._restore()

        # The script starts over, instead of continuing the state of an earlier revision.
        study = replace(order.study, amends=UNSET)
        site = ConfinedSite(
            study,
            bundle,
            settings,
            self._directories,
            name=order.site,
            data=data,
            supervise=lambda program: self._supervise(program, data),
        )
        log.info("study %s: training its script alone in %s", study.name, site.workspace)
        try:
            with site.serving():
                if model is None:
                    model = begin_alone(site, study, self._fetch_base())
                    self._is_restartable = site.is_restartable
                    self._save(model, data)
                while model.rounds < order.rounds:
                    self._wait_for_hours()
                    model = train_round(site, order.site, study, model)
                    self._save(model, data)
                self._wait_for_hours()
                result = finish_alone(site, order.site, study, model)
        except NodeGoneError:
            raise
        except OperatorError as error:
            _require_same_data(data)  # the script may have opened a file that was removed
            raise OperatorError(f"{error}; its output is in {site.workspace / LOG_FILE}") from None
        finally:
            data.look()  # the next run could not tell which files this one has written

        _require_same_data(data)
        script = ScriptMetadata.decode(read_metadata(model.content))
        return select_shared(
            order, result, script, has_repeated_persons=site.has_repeated_persons, has_small_class=site.has_small_class
        )

    def _open_data(self) -> ProgramData:
        setup = self._setup
        study = self._order.study
        watch = DatasetWatch(study.task.data, setup.read_datasets, trainer_dir=setup.directory)
        watch.wait_for_export(lambda _: self._check_site())

        order = WorkOrder(kind=FINAL_EVALUATION, round=0, base=None, study=study, started_at=self._order.started_at)
        own_directories = [setup.directory, setup.socket.parent.parent]  # a dataset may be a directory above them
        data = ProgramData(setup.directory, order, watch, skipped=own_directories, is_read_only=True)
        if data.has_changed_since_last_run:
            raise _ChangedDataError
        return data

    def _restore(self) -> LocalOnlyModel | None:
        """Return the model after the last finished round. Without one, remove what an earlier run has left."""
        directories = self._directories
        model = load_progress(self._progress)
        if model is None:
            shutil.rmtree(directories.root, ignore_errors=True)
            shutil.rmtree(directories.workspace, ignore_errors=True)  # a script may resume from its own checkpoint

        prepare_directories(self._setup.directory, directories.root, directories.kept_state)
        return model

    def _fetch_base(self) -> BaseModel | None:
        if self._order.base is None:
            return None
        return BaseModel(content=self._node.ask("GET", f"/v1/models/{self._order.base}"))

    def _save(self, model: LocalOnlyModel, data: ProgramData) -> None:
        """Store the progress of a script that keeps its state. Any other gives another model after a restart."""
        data.on_site_info(SiteInfo(claims=1))  # the script's start-up has ended
        if self._is_restartable:
            save_progress(self._progress, model)

    def _wait_for_hours(self) -> None:
        """Let a script that would lose its state wait between two rounds, so that it can outlast the training hours."""
        while not self._may_train:
            time.sleep(POLL_INTERVAL_S)
            self._check_site()

    def _supervise(self, program: Program, data: ProgramData) -> None:
        if data.is_check_requested and data.answer_check():
            raise _ChangedDataError
        if system_clock() < self._next_check_at:
            return
        self._next_check_at = system_clock() + POLL_INTERVAL_S

        with contextlib.ExitStack() as stack:
            stack.callback(program.kill)  # other work must not wait for its handler of SIGTERM
            self._check_site()
            if self._runner.sees_new_dataset(program):
                raise _YieldError("this site has a new dataset")
            stack.pop_all()

    def _check_site(self) -> None:
        """Raise _YieldError unless the run may continue. It continues while the node is down."""
        if self._is_stopping:
            raise _YieldError("the trainer was stopped")
        try:
            self._runner.approvals.require(self._order.study)
        except OperatorError:
            raise _YieldError("this site no longer approves the study") from None

        listed = fetch_orders(self._node)
        if listed is None:
            return
        if all(order.ending != self._order.ending for order in listed.orders):
            raise _YieldError("the study was deleted, refused or extended")
        if not listed.is_idle:
            raise _YieldError("this site has other work")
        if not listed.may_train and self._is_restartable:
            raise _YieldError("the training hours have ended")
        self._may_train = listed.may_train


def _require_same_data(data: ProgramData) -> None:
    data.look()
    if data.is_stale:
        raise _ChangedDataError
