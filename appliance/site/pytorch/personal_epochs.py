"""The last epochs of a script's schedule, which a site trains by itself once the study has finished."""

import contextlib
import json
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import safetensors.torch
import torch
from msgspec import Struct

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.site.client import Site
from appliance.site.own_model import BASE_KEY, OWN_MODEL_VARIABLE, PENDING_MAGIC, PersonalReport, pending_path
from appliance.site.pytorch.membership import Membership, Round
from appliance.site.pytorch.notices import print_line
from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.work import Work
from appliance.site.work_orders import SiteInfo
from appliance.site.yielding import wait_for_studies
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove, write_atomically
from appliance.system.steps import count_advances

ADVANCE_INTERVAL_S = 1.0


class Start(Struct, frozen=True):
    """Where the personal epochs begin.

    Attributes:
        round: describes the study.
        model: the digest of the global model.
        trained_rounds: the study's training rounds; None if the node does not tell.
    """

    round: Round
    model: str
    trained_rounds: int | None


class PersonalSite:
    """Rank 0's dealings with the node and the trainer. Methods raise OperatorError, and wait while the node is down."""

    def __init__(self, membership: Membership) -> None:
        self._study = membership.study
        self._path = pending_path(membership.checkpoints, membership.study)
        self._site = Site(membership.socket)

    def remember(self, work: Work) -> None:
        """Store a work order, because a script that starts after the study's end gets none."""
        prepare_directory(self._path.parent)
        write_checksummed(self._path, PENDING_MAGIC, json.dumps(work.order).encode())

    def forget(self) -> None:
        remove(self._path)

    @property
    def is_pending(self) -> bool:
        return self._path.exists()

    def is_due(self) -> bool:
        """Return whether this site has trained in the study, and the study has finished."""
        if not self.is_pending:
            return False
        states = wait_for_studies(self._site).studies or {}
        return states.get(self._study) == "finished"

    def fetch_start(self) -> tuple[Start, Work]:
        """Return the start, and a work whose base is the global model."""
        order: dict[str, Any] | None = read_or_default(None, self._path, PENDING_MAGIC, msgspec.json.decode)
        if order is None:
            raise OperatorError(f"{self._path} is damaged, so the personal epochs can't begin")

        trained_rounds = None
        info = wait_for_studies(self._site)
        if final := info.final_models.get(self._study):  # this site may have missed the last rounds
            if final.started_at != order["started_at"]:
                self.forget()
                raise OperatorError(f"this site has not trained since the study {self._study} was started again")
            order["base"] = final.digest
            order["amendments"] = msgspec.to_builtins(final.amendments)
            trained_rounds = final.trained_rounds

        work = Work(self._site, order)
        round_ = self._site._connection.wait_for(lambda: Round.of_work(work))
        return Start(round=round_, model=order["base"], trained_rounds=trained_rounds), work

    def require_consent(self) -> None:
        """Raise OperatorError if the study was refused or deleted. Training continues while the node is down."""
        with contextlib.suppress(NodeGoneError):
            info = self._fetch_info()
            if self._study in info.refused:
                raise OperatorError(f"the personal epochs have ended, because this site has refused {self._study}")
            if info.studies is not None and self._study not in info.studies:
                raise OperatorError(f"the personal epochs have ended, because {self._study} was deleted")

    def report(self, report: PersonalReport) -> None:
        """Give the node the comparison for its status. A rejected report does not cost the site its model."""
        body = msgspec.json.encode(report)
        try:
            self._site._connection.wait_for(lambda: self._site.ask("PUT", f"/v1/studies/{self._study}/personal", body))
        except OperatorError as error:
            print_line(f"The node's status can't compare the two models: {error}")

    @contextlib.contextmanager
    def showing_advances(self) -> Iterator[None]:
        """Let the trainer tell a slow script from one that hangs."""
        done = threading.Event()
        self.advance()
        threading.Thread(target=self._watch_advances, args=(done,), name="p2pfl-advances", daemon=True).start()
        try:
            yield
        finally:
            done.set()
            self._site._connection.close()

    def advance(self) -> None:
        with contextlib.suppress(FileNotFoundError):  # the trainer has stored the model, or the study has ended
            os.utime(self._path)

    def _watch_advances(self, done: threading.Event) -> None:
        latest = count_advances()
        while not done.wait(ADVANCE_INTERVAL_S):
            previous, latest = latest, count_advances()
            if latest != previous:
                self.advance()

    def _fetch_info(self) -> SiteInfo:
        return msgspec.json.decode(self._site.ask("GET", "/v1/site"), type=SiteInfo)


def leave_own_model(module: ScriptModule, work: Work) -> bool:
    """Write the tensors of the work's base model and of ``local``. Return whether a trainer will store them."""
    path = os.environ.get(OWN_MODEL_VARIABLE)
    if not path:
        return False

    state = module.tensors()
    shared = [name for name in work.weights if name in state]
    tensors = {name: state[name].detach().to("cpu", torch.float32, copy=True).contiguous() for name in shared}
    for name, tensor in module.local_tensors().items():
        tensors[name] = tensor.to("cpu", copy=True).contiguous()

    write_atomically(Path(path), safetensors.torch.save(tensors, {BASE_KEY: work.base or ""}))
    return True
