"""Plays a whole study of one site on the node's side of the site API, in which each update becomes the global model."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import safetensors.torch
import torch
from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.serialization import read_metadata, with_metadata
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Rounds, Training
from appliance.protocol.study import Amends, Study
from appliance.site.mapped_file import CHECKPOINTS_VARIABLE
from appliance.site.order_source import STUDY_VARIABLE
from appliance.site.own_model import KEPT_STATE_VARIABLE
from appliance.site.pytorch.kept_state import KeptStateStore
from appliance.site.work_orders import AmendmentStart, FinalModel, SiteInfo, WorkOrder
from appliance.trainer.loading.workspace import kept_state_path, revision_state_path
from appliance.trainer.programs.yielded_scripts import YieldedScripts
from tests.end_to_end.process.waiting import until
from tests.unit.site.server import Node


def stepping(model, loop):
    """Yield a loop's numbers, each after a step that changes nothing, for tests that are not about training."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with contextlib.closing(loop):
        for number in loop:
            sum(parameter.sum() for parameter in model.parameters()).backward()
            optimizer.step()
            optimizer.zero_grad()
            yield number


class OneSiteStudy:
    """``rounds`` lists the rounds that the site is asked to train. A round that is listed twice has the same base."""

    def __init__(self, folder, rounds, *, epochs=1, order=None, **sections):
        self.study = Study("s", training=Training(epochs=epochs), rounds=Rounds(last=max(rounds)), **sections)
        self.node = Node(folder)
        self._folder = folder
        self.assignment = None
        self.models = {}
        self.amendments = ()
        self._rounds = rounds
        self._order_fields = order or {}

    @property
    def arguments(self):
        return {"site": self.node.socket, "study": "s"}

    @property
    def final(self):
        return safetensors.torch.load(self.models[max(self.models)])

    @contextlib.contextmanager
    def running(self):
        with self.node, ThreadPoolExecutor(1) as pool:
            self.node.queue.info = SiteInfo(name="a", studies={"s": "open"})
            played = pool.submit(self._play)
            until(lambda: self.assignment, "the first work")
            try:
                yield self
            except BaseException:
                self.node.cancel(self.assignment, "stop")
                raise
            played.result()

    @contextlib.contextmanager
    def running_with_final_yield(self, monkeypatch):
        """Like ``running``, but the script's state stays, as if it had yielded after its final evaluation."""
        monkeypatch.setenv(CHECKPOINTS_VARIABLE, str(kept_state_path(self._folder, self.study)))
        with monkeypatch.context() as patch, self.running():
            patch.setattr(KeptStateStore, "remove_all", lambda _: None)
            yield self
        YieldedScripts(self._folder).add(WorkOrder("first", 0, None, self.study))

    @contextlib.contextmanager
    def finished(self):
        """Serve the site API again after the study's end."""
        last = max(self.models)
        with Node(self._folder) as self.node:
            final = FinalModel(digest=self.node.models.put(self.models[last]), started_at=1.5, trained_rounds=last)
            final = replace(final, amendments=self.amendments)
            self.node.queue.info = SiteInfo(name="a", studies={"s": "finished"}, final_models={"s": final})
            yield self

    def _play(self):
        try:
            self.models[0] = self._ask("first", 0, None)
            for round_ in self._rounds:
                base = self.models[max(earlier for earlier in self.models if earlier < round_)]
                update = self._ask("train", round_, base)
                if update:
                    aggregate = self._aggregate(round_, update)
                    self.models[round_] = b"".join(with_metadata(aggregate, read_metadata(base)))
            self._ask("judge", 0, self.models[max(self.models)])
        finally:
            self.node.queue.info = SiteInfo(name="a", studies={"s": "finished"})

    def _aggregate(self, _round, update):
        return update

    def _ask(self, kind, round_, base):
        """Return the submitted weights; None if the test has paused the work."""
        digest = base and self.node.models.put(base)
        order = WorkOrder(kind, 1, digest, self.study, study_round=round_, site="a", started_at=1.5 if base else 0.0)
        order = replace(order, amendments=self.amendments or UNSET)
        self.assignment = self.node.assign(replace(order, **self._order_fields))
        result = self.node.wait_for_result(self.assignment)
        assert self.assignment.ending != "stop"
        return result and self.node.updates.weights.require(result.digest, "the update")


class AmendedStudy(OneSiteStudy):
    """A bundled script's study that runs in parts, each under the revision in ``study``."""

    def __init__(self, folder, monkeypatch, last):
        super().__init__(folder, [last])
        self._monkeypatch = monkeypatch
        self.first = self.study
        self.failure = None

    def amend(self, *, last=None, reset=()):
        current = self.study
        amends = Amends(current.revision + 1, self.first.digest, current.digest, reset)
        self.study = replace(current, amends=amends, rounds=Rounds(last=last or current.rounds.last))
        self.amendments = (*self.amendments, AmendmentStart(self.study.digest, after=max(self.models, default=0)))

    def withdraw_uncommitted(self, *, stays_in_history=False):
        """Return to the first revision, as if the amendment's rounds had not closed."""
        (amendment,) = self.amendments
        self.models = {number: model for number, model in self.models.items() if number <= amendment.after}
        self.amendments = (replace(amendment, until=amendment.after),) if stays_in_history else ()
        self.study = self.first

    def roll_back(self):
        """Restore the model from which the latest amendment began."""
        *earlier, latest = self.amendments
        last = max(self.models)
        self.models[last] = self.models[latest.after]
        undone = replace(latest, rollback=last + 1, discarded_rounds=last - latest.after)
        self.amendments = (*earlier, undone)

    def training(self, *rounds):
        """Train these rounds, evaluate the latest model, and finish."""
        self._rounds = rounds
        return self._running_part()

    def trying(self):
        """Try the amendment, as ``study amend`` does. ``failure`` gets the error that the author would see."""
        self._rounds = None
        return self._running_part()

    def list_files(self):
        return {path: path.read_bytes() for path in self._folder.glob("checkpoint/**/*") if path.is_file()}

    def _running_part(self):
        if self.assignment is not None:  # a node serves only once
            self.node = Node(self._folder)
        self.assignment = None
        self._monkeypatch.setenv(STUDY_VARIABLE, f"s@{self.study.digest}")
        self._monkeypatch.setenv(CHECKPOINTS_VARIABLE, str(revision_state_path(self._folder, self.study)))
        self._monkeypatch.setenv(KEPT_STATE_VARIABLE, str(kept_state_path(self._folder, self.study)))
        return self.running()

    def _play(self):
        try:
            if self._rounds is None:
                self._ask("first", 0, self.models[max(self.models)])
                return

            if not self.models:
                self.models[0] = self._ask("first", 0, None)
            for round_ in self._rounds:
                base = self.models[max(earlier for earlier in self.models if earlier < round_)]
                self.models[round_] = b"".join(with_metadata(self._ask("train", round_, base), read_metadata(base)))
            self._ask("judge", 0, self.models[max(self.models)])
        except OperatorError as error:
            self.failure = error
        finally:
            self.node.queue.info = SiteInfo(name="a", studies={"s": "finished"}, continuable=("s",))


class RepeatingStudy(OneSiteStudy):
    """Records the kinds of the failures, and continues with the next listed round."""

    def __init__(self, *arguments, **sections):
        super().__init__(*arguments, **sections)
        self.failures = []

    def _ask(self, kind, round_, base):
        try:
            return super()._ask(kind, round_, base)
        except OperatorError as error:
            self.failures.append((round_, error.kind))
            return None
