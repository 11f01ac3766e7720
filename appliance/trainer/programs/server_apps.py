"""Runs the ServerApp of each Flower study that this site has started."""

import logging
import time
from pathlib import Path
from typing import NamedTuple

import msgspec

from appliance.common.errors import ApplianceError, NodeGoneError, OperatorError
from appliance.site.client import Site
from appliance.site.work_orders import FollowedStudy, ServerAppOutcome
from appliance.system.files import open_without_link
from appliance.trainer.flower.exchange_files import server_folder
from appliance.trainer.flower.outcome import describe_outcome
from appliance.trainer.loading.workspace import workspace_path
from appliance.trainer.programs.descendants import kill_descendants
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.runner import ProgramRunner
from appliance.trainer.programs.study_state import LocalStudyState, fetch_study_state

POLL_INTERVAL_S = 1.0
_MAX_ERROR_LENGTH = 1000

_followed_decoder = msgspec.json.Decoder(list[FollowedStudy])

log = logging.getLogger(__name__)


class _ServerApp(NamedTuple):
    """A ServerApp's program, and the number of times that this process has started the ServerApp."""

    program: Program
    starts: int


class ServerApps:
    """The ServerApps of one node."""

    def __init__(self, runner: ProgramRunner) -> None:
        self._runner = runner
        self._server_apps: dict[str, _ServerApp] = {}

    def run(self) -> None:
        """Keep the ServerApps running, until the node has none left."""
        with Site(self._runner.socket) as site:
            while True:
                try:
                    if not self._poll_server_apps(site):
                        return
                except ApplianceError as error:  # such as a node that is down
                    log.debug("can't follow the Flower studies: %s", error)
                time.sleep(POLL_INTERVAL_S)

    def _poll_server_apps(self, site: Site) -> bool:
        """Return whether the node still has a ServerApp to follow."""
        # Refusals come first, because the list of followed studies needs a leader.
        for start_id, server_app in list(self._server_apps.items()):
            if fetch_study_state(site, self._runner.approvals, server_app.program.study) is LocalStudyState.REFUSED:
                self._close_server_app(start_id)

        studies = _followed_decoder.decode(site.ask("GET", "/v1/server-apps"))
        studies_by_id = {followed.id: followed for followed in studies}
        for start_id in self._server_apps.keys() - studies_by_id.keys():
            self._close_server_app(start_id)

        for followed in studies_by_id.values():
            if followed.rounds or followed.is_finished:
                outcome = self._poll_server_app(site, followed)
                if outcome is not None:
                    site.ask("POST", "/v1/server-apps", msgspec.json.encode(outcome))
        return bool(studies)

    def _poll_server_app(self, site: Site, followed: FollowedStudy) -> ServerAppOutcome | None:
        """Keep a ServerApp running; return its outcome, or None while it runs. A killed ServerApp is restarted once."""
        server_app = self._server_apps.get(followed.id)
        status = None
        if server_app is not None:
            status = server_app.program.wait(timeout_s=0)
        was_killed = status is not None and status < 0
        workspace = workspace_path(self._runner.directory, followed.study)
        folder = server_folder(workspace, followed.id)

        try:
            if fetch_study_state(site, self._runner.approvals, followed.study) is LocalStudyState.REFUSED:
                raise OperatorError(f"this site has refused the study {followed.study.name}")
            if server_app is None:
                self._start_server_app(site, followed, folder, starts=1)
                return None
            if status is None and self._runner.sees_new_dataset(server_app.program):
                self._close_server_app(followed.id)
                self._start_server_app(site, followed, folder, starts=server_app.starts)
                return None
            if was_killed and server_app.starts == 1:
                self._close_server_app(followed.id)
                self._start_server_app(site, followed, folder, starts=2)
                return None
        except NodeGoneError:
            raise
        except (OperatorError, OSError) as error:
            return ServerAppOutcome(id=followed.id, kind="failed", text=str(error)[:_MAX_ERROR_LENGTH])
        if status is None:
            return None

        server_app.program.save_output()  # before the outcome, which ends ``study wait``
        return describe_outcome(followed.id, status, folder, server_app.program.failure())

    def _start_server_app(self, site: Site, followed: FollowedStudy, folder: Path, starts: int) -> None:
        program, _ = self._runner.prepare(site, followed.study)
        self._server_apps[followed.id] = _ServerApp(program=program, starts=starts)

        if folder.is_symlink():  # the study's code has made it, and this process is not confined
            folder.unlink()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(folder / "server-app.log", "wb", opener=open_without_link) as output:
            program.start(["appliance.trainer.flower.follower", followed.id], folder, self._runner.socket, output)

    def _close_server_app(self, start_id: str) -> None:
        server_app = self._server_apps.pop(start_id)
        server_app.program.close()

        # This process adopts what is left if the program's subreaper was killed.
        kill_descendants(exclude=[program.pid for program, _ in self._server_apps.values() if program.pid])
