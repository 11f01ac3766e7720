"""The trainer's supervision of bundled programs: the one that does a study's work, and the ServerApps."""

import contextlib
import logging
import math
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from appliance.common.clock import system_clock
from appliance.common.errors import ApplianceError, NodeGoneError, OperatorError
from appliance.config.approvals import Approvals
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.site.client import Site
from appliance.site.work_orders import FollowedStudy, ServerAppOutcome, WorkOrder
from appliance.trainer.flower.exchange_files import STUDY_ENDED_STATUS, server_folder
from appliance.trainer.loading.bundle_folder import fetch_bundle, report_code_failure
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR
from appliance.trainer.loading.workspace import workspace_path
from appliance.trainer.programs.descendants import kill_descendants
from appliance.trainer.programs.program import Program, SiteSettings
from appliance.trainer.programs.study_state import LocalStudyState, fetch_study_state, info_decoder

POLL_INTERVAL_S, SERVER_APP_POLL_INTERVAL_S = 0.25, 1.0
INITIAL_MODEL_TIMEOUT_S = 540.0
"""No other study trains at this site meanwhile, and ``study start`` waits for ten minutes."""
EXIT_GRACE_S = 10.0
"""The time for a program to exit by itself once its study is no longer open."""
SWITCH_GRACE_S = 2.0
"""The same if another study has work. The node may not have said yet that the program's study has finished."""

# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
followed_decoder = msgspec.json.Decoder(list[FollowedStudy])

log = logging.getLogger(__name__)


@dataclass(eq=False)
class ProgramRunner:
    """Runs only approved studies.

    Attributes:
        settings_for: returns this site's settings for a study. Raises OperatorError if they exclude it.
        directory: the trainer's state directory.
    """

    approvals: Approvals
    settings_for: Callable[[Study], SiteSettings]
    socket: Path
    directory: Path

    def __post_init__(self) -> None:
        self._retried_work: int | None = None
        self._server_apps: dict[str, tuple[Program, int]] = {}
        self._server_apps_lock = threading.Lock()

    def _prepare(self, site: Site, study: Study) -> tuple[Program, Bundle]:
        self.approvals.require(study)
        settings, bundle = self.settings_for(study), fetch_bundle(site, study.task)
        return Program(study, bundle, settings, self.directory / SCRATCH_DIR), bundle

    def run(self, site: Site, order: WorkOrder) -> None:
        """Run a study's program until it exits or must end. The node gives it this order again."""
        study = order.study
        workspace = workspace_path(self.directory, study)
        try:
            with site:  # closing its connection lets the program take the work
                program, bundle = self._prepare(site, study)
            with contextlib.closing(program):
                log.info("study %s (%s): starting its program in %s", study.name, study.digest, workspace)
                program.start_training(workspace, self.socket)
                if (status := self._wait(site, order, program)) is None:
                    return
                failure, info = program.failure(), info_decoder.decode(site.ask("GET", "/v1/site"))
        except NodeGoneError:
            raise
        except OperatorError as error:
            log.warning("study %s: %s", study.name, error)
            site.fail(str(error), order.number)
            return
        finally:
            self._kill_orphans()
        number = info.work if info.work_study == study.digest else None
        if status:
            log.warning("study %s: %s", study.name, failure)
        if number is None or (not status and number != order.number):
            return
        if status < 0 and self._retried_work != number:  # a failure would cost this site its round
            self._retried_work = number
            return
        report_code_failure(site, number, bundle, failure)
        site.fail(str(failure), number)

    def _kill_orphans(self) -> None:
        """Kill the processes that this one has adopted because a program's subreaper was killed."""
        with self._server_apps_lock:
            kill_descendants(exclude=[program.pid for program, _ in self._server_apps.values() if program.pid])

    def _wait(self, site: Site, order: WorkOrder, program: Program) -> int | None:
        """Return the exit status, or None if the program must be ended."""
        study, unneeded_since, deadline = order.study, math.inf, system_clock() + INITIAL_MODEL_TIMEOUT_S
        while (status := program.wait(POLL_INTERVAL_S)) is None:
            self.approvals.require(study)  # the operator may revoke the approval at any time
            with contextlib.suppress(NodeGoneError):
                info = info_decoder.decode(site.ask("GET", "/v1/site"))
                if order.kind == "first" and info.work == order.number and system_clock() > deadline:
                    raise OperatorError(f"the program has no initial model after {INITIAL_MODEL_TIMEOUT_S:g} s")
                state = fetch_study_state(site, self.approvals, study)
                is_open = state is LocalStudyState.ACTIVE
                is_needed = info.work_study == study.digest or (is_open and info.work is None)
                unneeded_since = math.inf if is_needed else min(unneeded_since, system_clock())
                grace_s = SWITCH_GRACE_S if is_open else EXIT_GRACE_S
                if state is LocalStudyState.REFUSED or system_clock() > unneeded_since + grace_s:
                    return None
        return status

    def start_server_apps(self) -> None:
        """Start the thread that runs the ServerApp of each Flower study that this site has started."""
        threading.Thread(target=self._serve, name="server-apps", daemon=True).start()

    def _serve(self) -> None:
        with Site(self.socket) as site:
            while not threading.Event().wait(SERVER_APP_POLL_INTERVAL_S):
                try:
                    with self._server_apps_lock:
                        self._poll_server_apps(site)
                except ApplianceError as error:  # such as a node that is down, or of release 0.3
                    log.debug("can't follow the Flower studies: %s", error)

    def _poll_server_apps(self, site: Site) -> None:
        for key, (program, _) in [*self._server_apps.items()]:  # first, because the list below needs a leader
            if fetch_study_state(site, self.approvals, program.study) is LocalStudyState.REFUSED:
                self._server_apps.pop(key)[0].close()

        followed = {each.id: each for each in followed_decoder.decode(site.ask("GET", "/v1/server-apps"))}
        for key in self._server_apps.keys() - followed.keys():
            self._server_apps.pop(key)[0].close()

        for each in followed.values():
            if (each.rounds or each.is_finished) and (outcome := self._poll_server_app(site, each)):
                site.ask("POST", "/v1/server-apps", msgspec.json.encode(outcome))

    def _poll_server_app(self, site: Site, followed: FollowedStudy) -> ServerAppOutcome | None:
        """Keep a ServerApp running, and return its outcome once it has one."""
        program, starts = self._server_apps.get(followed.id, (None, 0))
        status = program and program.wait(0)
        folder = server_folder(workspace_path(self.directory, followed.study), followed.id)
        try:
            if fetch_study_state(site, self.approvals, followed.study) is LocalStudyState.REFUSED:
                raise OperatorError(f"this site has refused the study {followed.study.name}")
            if program is None or ((status or 0) < 0 and starts == 1):
                if program is not None:
                    self._server_apps.pop(followed.id)[0].close()
                program, _ = self._prepare(site, followed.study)
                self._server_apps[followed.id] = program, starts + 1
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                with (folder / "server-app.log").open("wb") as output:
                    program.start(["appliance.trainer.flower.follower", followed.id], folder, self.socket, output)
                return None
        except NodeGoneError:
            raise
        except (OperatorError, OSError) as error:
            return ServerAppOutcome(followed.id, "failed", str(error)[:1000])
        if status is None:
            return None

        program.save_output()  # before the outcome, which ends ``study wait``
        if status in (0, STUDY_ENDED_STATUS):
            return ServerAppOutcome(followed.id, "stopped" if status else "agreed", str(folder))
        return ServerAppOutcome(followed.id, "failed", str(program.failure()))
