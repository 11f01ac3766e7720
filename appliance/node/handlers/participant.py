"""Executes the participant's actions and reports the results to the core."""

import functools
import logging
from typing import assert_never

from appliance.common.absence import Absence
from appliance.common.errors import DiskFullError, PrivacyError, RemoteError, StateError
from appliance.common.ids import Digest, Monotonic, NodeName, Round, StudyName, short
from appliance.exchange.participant_jobs import OpenedReceipt
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.base import CarryOut, ignore, look_for
from appliance.node.handlers.sealed import EnvelopeSender
from appliance.node.services import Services
from appliance.protocol.messages import EnvelopeMessage, LeaderStatement, ModelProposal
from appliance.rounds import actions
from appliance.rounds.exchange import FinishedUpdate
from appliance.site.work import WorkOrder

log = logging.getLogger(__name__)


class ParticipantHandler:
    """Runs local training, fetches models, and decrypts replies and proposed models. Runs on the event loop."""

    def __init__(
        self, core: NodeCore, shells: Services, errands: Executor, outbound: EnvelopeSender, *, carry_out: CarryOut
    ) -> None:
        self._core = core
        self._shells = shells
        self._work = shells.participant_work
        self._errands = errands
        self._carry_out = carry_out
        self._outbound = outbound
        self._round_key = b""
        self._trained_for: tuple[Round, Digest] | None = None
        self._proposed_body: tuple[ModelProposal, memoryview] | None = None
        self._fails_in: StudyName | None = None

    def tick(self) -> None:
        """Clear a study's training fault once this site is excluded from that study."""
        if self._fails_in and self._core.studies.keeps_out(self._fails_in, self._core.node):
            self._fails_in = None
            self._errands.faults.pop("training", None)

    def lineage_went_on(self) -> None:
        """Drop the buffered proposal, which is obsolete once a round is committed."""
        self._proposed_body = None

    def heard(self, statement: LeaderStatement, body: memoryview) -> None:
        """Buffer the body of a model proposal, if the leader attached one."""
        if statement.leader == self._core.leader and isinstance(statement, ModelProposal) and body:
            self._proposed_body = statement, body

    def awaits(self, key_id: bytes) -> bool:
        """Return whether ``key_id`` is one of this node's outstanding reply keys."""
        return key_id in self._work.reply_keys

    def open_answer(self, peer: NodeName, envelope: memoryview, key_id: bytes) -> None:
        """Decrypt a reply, which holds a receipt or a model."""
        self._errands.aside(
            functools.partial(self._work.open_answer, envelope, key_id),
            self._answered,
            functools.partial(self._answer_failed, peer),
        )

    def perform(self, action: actions.ParticipatingAction) -> None:
        work = self._work
        match action:
            case actions.FetchModel(digest):
                self._fetch(digest)
            case actions.DiscardUpdate():
                # Run on the training thread, so that this update's residual is settled before the next update exists.
                forget = functools.partial(work.forget, action.update_id, action.key_id)
                self._shells.participant.submit(forget, ignore, functools.partial(self._errands.failed, "state"))
            case actions.StoreProposed():
                self._store_proposed(action.digest)
            case actions.SendToLeader():
                self._shells.mesh.send(action.to, action.message)
            case actions.Train():
                self._train(action)
            case actions.StopTraining():
                work.stop()
            case actions.PauseTraining():
                work.pause()
            case _:
                assert_never(action)

    # Encryption needs the leader's key. The core retries once the leader has announced one.

    def _fetch(self, digest: Digest) -> None:
        announcement = self._core.participant.announcement
        if announcement is not None:
            log.debug("requesting model %s from the leader", short(digest))
            request = functools.partial(self._work.seal_request, digest, announcement)
            self._errands.aside(request, self._request_sealed, self._seal_failed)
        elif live := sorted(self._shells.consensus.live_peers() & frozenset(self._shells.mesh.peers)):
            # The leader has committed nothing yet, and may be unable to until this node has the model and signs.
            # Any node, even the leader, may lack the model, so each attempt goes to a random peer.
            peer = live[self._shells.random(1)[0] % len(live)]
            want = functools.partial(self._work.want_model, digest)
            self._errands.aside(want, functools.partial(self._shells.mesh.send, peer))

    def _request_sealed(self, sealed: EnvelopeMessage) -> None:
        self._errands.mended("envelopes")
        self._outbound.send_request(sealed)

    def _seal_failed(self, error: Exception) -> None:
        """Report a fault: the leader may use a key type that this node does not allow."""
        self._errands.failed("envelopes", error)

    def _train(self, action: actions.Train) -> None:
        found = self._core.studies.by_name.get(action.study)
        if found is None:  # the study was just deleted
            self._carry_out(self._core.participant.training_stopped(self._now()))
            return
        first = found.first
        learned = first.task, first.classes, first.columns, first.metrics
        order = WorkOrder(action.kind, action.round, action.base, found.study, *learned)
        assignment = self._work.assign(order)
        if (action.round, action.base) == self._trained_for:
            log.info(
                "repeating training for round %d: the update was lost", action.round, extra={"round": action.round}
            )
        else:
            log.debug("training for round %d", action.round, extra={"round": action.round})
        self._shells.participant.submit(
            functools.partial(self._work.train, assignment),
            self._trained,
            functools.partial(self._training_failed, action),
        )

    def _trained(self, kept: FinishedUpdate | None) -> None:
        if kept is None:
            self._carry_out(self._core.participant.training_stopped(self._now()))
        else:
            self._errands.mended("training")
            self._trained_for = kept.round, kept.base
            self._work.show()
            self._carry_out(self._core.participant.trained(kept, self._now()))

    def _training_failed(self, action: actions.Train, error: Exception) -> None:
        self._fails_in = action.study
        self._errands.failed("training", error)
        look_for(action.base, self._core, self._shells)
        self._carry_out(self._core.participant.training_failed(str(error), _absence(error), self._now()))

    def _answered(self, answer: OpenedReceipt | Digest) -> None:
        if not isinstance(answer, OpenedReceipt):
            self._stored(answer)
            return
        self._round_key = answer.receipt.round_key
        self._carry_out(self._core.participant.take(answer.event, self._now()))

    def _answer_failed(self, peer: NodeName, error: Exception) -> None:
        self._errands.envelope_failed(peer, error)
        if isinstance(error, StateError):
            self._carry_out(self._core.participant.storing_failed(_absence(error), self._now()))

    def _store_proposed(self, digest: Digest) -> None:
        held, self._proposed_body = self._proposed_body, None
        unreadable = functools.partial(self._proposed_unreadable, digest)
        if held is None or held[0].digest != digest:
            unreadable(RemoteError("the proposal's body has not arrived"))
            return
        key = b"" if held[0].kind == "sum" else self._round_key
        store = functools.partial(self._work.store_proposed, held[1], key, digest)
        self._errands.aside(store, self._stored, unreadable)

    def _proposed_unreadable(self, digest: Digest, error: Exception) -> None:
        if isinstance(error, StateError):
            self._errands.failed("state", error)
        self._carry_out(self._core.participant.proposed_unreadable(digest, self._now()))

    def _stored(self, digest: Digest) -> None:
        self._errands.mended("state")
        self._carry_out(self._core.model_stored(digest, self._now()))

    def _now(self) -> Monotonic:
        return self._shells.clock()


def _absence(error: Exception) -> Absence:
    """Map a failure to the absence reason that other sites see. The error text stays on this node."""
    if isinstance(error, StateError):
        return "disk" if isinstance(error, DiskFullError) else "storage"
    return "privacy" if isinstance(error, PrivacyError) else "task"
