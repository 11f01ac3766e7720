"""A running node: the backend of the operator API, and the main loop."""

import asyncio
import contextlib
import logging
import shutil
from collections.abc import Callable, Collection

import msgspec

from appliance.common.errors import DiskFullError, OperatorError, RemoteError
from appliance.common.ids import Digest, Monotonic, NodeName, StudyName, Term
from appliance.common.settings import Rounds
from appliance.common.study import Study
from appliance.config.config import Config
from appliance.config.reload import reloaded
from appliance.evidence.export import evidence_of
from appliance.exchange.interfaces import KeyPool
from appliance.node.core import NodeCore
from appliance.node.dispatcher import Dispatcher
from appliance.node.handlers.requests import members_view
from appliance.node.monitoring.history import Elections
from appliance.node.monitoring.log_events import ProblemLogger, SlowWaitLogger
from appliance.node.monitoring.peer_reports import condition_of
from appliance.node.monitoring.stall_detection import (
    AGGREGATOR_HANGS_AFTER_S,
    CONSENSUS_HANGS_AFTER_S,
    HangDetector,
    StallTimer,
    forsakes_leader,
)
from appliance.node.monitoring.status import (
    PeerWatch,
    lineage_view,
    round_of,
    status_of,
    study_views,
    summary,
    usual_waits_s,
    waits,
)
from appliance.node.services import Services
from appliance.node.study_start import StudyStarter
from appliance.operator.diagnostics import FirstSeenTracker
from appliance.operator.views import (
    DiskView,
    EventView,
    LineageEntry,
    MembersView,
    NetworkView,
    NodeView,
    ReloadedView,
    Status,
    StudyDetails,
    UpdateView,
)
from appliance.protocol.messages import NodeReport, ResignRequest, ShutdownNotice
from appliance.protocol.requests import RemoveMember, Request
from appliance.rounds.lineage import Lineage
from appliance.site.work import IdlePolicy
from appliance.storage.checksummed import Absent
from appliance.systemd.notify import Notifier

TICK_S = 0.1
LOOK_EVERY_S = 1.0
"""Interval between checks for problems, so that their start times are right even if nobody requests the status."""
RESIGN_WITHIN_S = 4.0

log = logging.getLogger(__name__)


class RunningNode:
    """Implements ``NodeBackend`` and runs the node's periodic work."""

    def __init__(
        self,
        config: Config,
        *,
        core: NodeCore,
        shells: Services,
        conductor: Dispatcher,
        starting: StudyStarter,
        faults: dict[str, str],
        elections: Elections,
        pool: KeyPool,
        reread: Callable[[], Config],
    ) -> None:
        """``load_config``: reads the configuration file again; raises ConfigurationError."""
        self._reread = reread
        self._config = config
        self._core = core
        self._shells = shells
        self._conductor = conductor
        self._starting = starting
        self._faults = faults
        self._elections = elections
        self._pool = pool
        self._started = shells.clock()
        self._peers = PeerWatch(tuple(shells.mesh.peers), self._started)
        self._patience = SlowWaitLogger()
        self._since = FirstSeenTracker()
        self._news = ProblemLogger()
        self._overdue, self._overdue_s = StallTimer(self._started), 0.0
        self._forsaken: Term = 0
        self._next_look = self._started
        self._next_ping = self._started
        self._consensus_pulse = HangDetector(CONSENSUS_HANGS_AFTER_S, self._started)

    # --- operator API ------------------------------------------------------------------------------------------------

    def status(self) -> Status:
        now, disk = self._shells.clock(), self._disk()
        status = status_of(
            self._core,
            self._peers,
            now=now,
            started=self._started,
            today=self._shells.wall(),
            expires_at=self._shells.credentials.identity.expires_at,
            authority_expires_at=self._shells.credentials.identity.authority_expires_at,
            turns=self._shells.consensus.status().turns,
            reply_keys_ready=self._pool.level,
            progress=self._shells.participant_work.progress,
            update=self._latest_update(),
            judgement=self._shells.participant_work.judgements.get(self._core.studies.latest or ""),
            network=self._network(),
            faults=self._all_faults,
            disk=disk,
            is_beginning=self._starting.is_beginning,
            cluster=self._config.cluster.name,
            engine=self._config.consensus.engine,
            nodes=self._machines(disk),
        )
        return msgspec.structs.replace(self._since.dated(status, now), overdue_s=self._overdue_s)

    def _condition(self, disk: DiskView | None) -> NodeReport:
        return condition_of(
            self._config.cluster.name,
            self._config.state,
            now=self._shells.wall(),
            certificate_ends=self._shells.credentials.identity.expires_at,
            disk=disk,
            missing=self._shells.trainer.standing().missing,
        )

    def _machines(self, disk: DiskView | None) -> dict[NodeName, NodeView]:
        return self._conductor.conditions.views(self._core.node, self._condition(disk), self.members())

    def _disk(self) -> DiskView | None:
        with contextlib.suppress(OSError):
            usage = shutil.disk_usage(self._config.state)
            return DiskView(usage.free, usage.total)
        return None

    @property
    def _all_faults(self) -> dict[str, str]:
        keys = {"keys": self._pool.fault} if self._pool.fault else {}
        return {**self._faults, **self._shells.consensus.faults, **self._conductor.signing.faults, **keys}

    def _latest_update(self) -> UpdateView | None:
        assignment, samples = self._shells.participant_work.latest or (None, 0)
        if assignment is None or assignment.quality is None:
            return None
        return UpdateView(assignment.order.round, samples, assignment.quality.accuracy, assignment.quality.loss)

    def _network(self) -> NetworkView:
        refused = {peer or "strangers": count for peer, count in self._shells.consensus.refused.items()}
        mesh = self._shells.mesh
        return NetworkView(mesh.unreachable, mesh.lost, refused, mesh.ways)

    def lineage(self, newest: int = 0, study: StudyName | None = None) -> list[LineageEntry]:
        """Return a study's ``newest`` models (0: all), oldest first. Defaults to the most recently trained study.

        Raises OperatorError if the study does not exist.
        """
        judgement = self._shells.participant_work.judgements.get(study or self._core.studies.latest or "")
        return lineage_view(self._lineage_of(study), self._core.stored, newest, judgement)

    def _lineage_of(self, study: StudyName | None) -> Lineage:
        if study is None:
            return self._core.lineage
        found = self._core.studies.by_name.get(study)
        if found is None:
            raise OperatorError(f"there is no study {study[:100]}; see p2pfl-node study list")
        return found.lineage

    def studies(self) -> list[StudyDetails]:
        """Return the details of all studies, in scheduling order."""
        machines = self._machines(None)
        views = {view.name: view for view in study_views(self._core, self._peers, self._shells.wall(), machines)}
        return [
            StudyDetails(views[name], found.study, found.digest, found.by, found.at, found.first.columns)
            for name, found in self._core.studies.by_name.items()
        ]

    async def keep_model(self, content: bytes) -> Digest:
        """Store and pin the initial model of a study that is about to start."""
        return await self._starting.keep(content)

    async def start_study(self, study: Study, initial: Digest | None) -> None:
        """Start a study in the cluster. ``initial``: the digest of its initial model, if the study names a file.

        Raises OperatorError.
        """
        self._require_membership()
        await self._starting.start(study, initial)

    async def ask(self, request: Request) -> None:
        """Submit a request to the leader and wait for the result. Raises OperatorError."""
        self._require_membership()
        if isinstance(request, RemoveMember) and request.node not in self._shells.consensus.status().membership.names:
            # Reject it here: the leader would treat the node as one that was just removed.
            raise OperatorError(f"{request.node} is not a member of the cluster")
        await self._conductor.requests.ask(request)

    def _require_membership(self) -> None:
        if not self._core.is_member:
            raise OperatorError(f"{self._core.node} is not a member of the cluster; use another node")

    def history(self) -> list[EventView]:
        """Return the recent events, oldest first."""
        return self._conductor.history.events(self._core.studies.by_name.values())

    def elections(self) -> bytes:
        """Return the observed role changes as a JSON array."""
        return self._elections.encode()

    async def model(self, study: StudyName | None = None) -> tuple[Digest, bytes] | None:
        """Return the best evaluated model, or else the latest one stored on this node; None if there is none."""
        lineage = self._lineage_of(study)
        best = () if lineage.best is None else (lineage.best[0],)
        for committed in (*best, *reversed(lineage.models)):
            content = await asyncio.to_thread(self._shells.models.get, committed.digest)
            if not isinstance(content, Absent):
                return committed.digest, content
        return None

    async def model_of(self, which: str, study: StudyName | None = None) -> tuple[Digest, bytes]:
        """Return the committed model with a version or digest. Raises OperatorError if it is not stored here."""
        lineage = self._lineage_of(study)
        # Limit the length: no version has that many digits, and parsing a huge number is slow.
        model = lineage.at(int(which)) if which.isascii() and which.isdigit() and len(which) < 20 else None
        known = which in {model.digest for model in lineage.models}
        if model is None and not known:
            raise OperatorError(f"{which[:100]} is neither a version nor a digest in the lineage")
        digest = which if model is None else model.digest
        content = await asyncio.to_thread(self._shells.models.get, digest)
        if isinstance(content, Absent):
            raise OperatorError(f"model {which} is not stored on this node; see p2pfl-node model list")
        return digest, content

    async def evidence(self, study: StudyName) -> bytes:
        """Export the audit evidence for a study's models. Raises OperatorError if there is none."""
        found = self._core.studies.by_name.get(study)
        if found is None:
            raise OperatorError(f"there is no study {study[:100]}; see p2pfl-node study list")
        if self._config.consensus.engine == "raftos":
            raise OperatorError('there is no evidence: with consensus.engine = "raftos", entries are not signed')
        lineage, sites, certificates = found.lineage.entries, dict(found.sites), self._shells.signatures.certificates

        def work() -> bytes:
            return evidence_of(
                found.study,
                lineage,
                sites,
                kept=self._shells.evidence.read(),
                certificates=certificates,
                cluster=self._config.cluster.name,
                started=(found.by, found.at),
            )

        return await asyncio.to_thread(work)

    def resign(self) -> str | None:
        """Ask the leader to transfer leadership. Return the reason if that is not possible, else None."""
        leader, term = self._core.leader, self._core.term
        if leader is None or not self._core.is_member:
            return "there is no leader"
        if not self._has_heirs:
            return "the cluster has only one node, so leadership can't be transferred"
        if leader == self._core.node:
            self._conductor.resign()
        else:
            self._shells.mesh.send(leader, ResignRequest(term))
        return None

    def reload(self) -> ReloadedView:
        """Read the configuration file again, and apply the settings that can change at run time.

        Raises:
            OperatorError: the file is unusable. The current configuration stays in effect.
        """
        try:
            found = reloaded(self._config, self._reread())
        except OperatorError as error:
            log.error("reload: %s; keeping the current configuration: fix the file and reload again", error)
            raise
        self._config = found.config
        self._shells.hours.set(found.config.trainer.hours)
        logging.getLogger().setLevel(found.config.logging.level.upper())
        for change in found.applied:
            log.info("reload: %s", change)
        for key in found.at_restart:
            log.warning("reload: %s has changed: restart the node to apply it", key)
        if not found.applied and not found.at_restart:
            log.info("reload: nothing has changed")
        return ReloadedView(found.applied, found.at_restart)

    def hang_up(self) -> None:
        """Reload the configuration. An unusable file is only logged."""
        with contextlib.suppress(OperatorError):
            self.reload()

    def log_fields(self) -> dict[str, object]:
        """Return the structured fields that are added to each journal entry."""
        core = self._core
        return {"node": core.node, "role": core.role.value, "term": core.term, "round": round_of(core)}

    def revoke(self, content: bytes) -> None:
        """Install a newer CRL and broadcast it to the peers. Raises OperatorError."""
        try:
            if not self._shells.credentials.take_list(content):
                raise OperatorError("this node already knows this revocation list, or a newer one")
        except RemoteError as error:
            raise OperatorError(error.reason) from None

    def members(self) -> MembersView:
        """Return the committed membership, as known to this node."""
        membership = self._shells.consensus.status().membership
        view = members_view(membership, self._config.cluster)
        removals = self._core.studies.removals
        return msgspec.structs.replace(view, removals=dict(removals), askers_needed=membership.liars + 1)

    @property
    def _has_heirs(self) -> bool:
        """Whether there is another voter, to which leadership could be transferred."""
        return bool(self._shells.consensus.status().membership.voters.keys() - {self._core.node})

    # --- main loop ---------------------------------------------------------------------------------------------------

    async def serve(self, stop: asyncio.Event, notifier: Notifier) -> None:
        """Tick until ``stop`` is set, then transfer leadership.

        Raises:
            StateError: the consensus log can't be written.
        """
        consensus = asyncio.ensure_future(self._shells.consensus.wait())
        stopped = asyncio.ensure_future(stop.wait())
        try:
            while not stopped.done() and not consensus.done():
                self._tick(notifier)
                await asyncio.wait((stopped, consensus), timeout=TICK_S, return_when=asyncio.FIRST_COMPLETED)
            if consensus.done():
                consensus.result()  # raise before reporting a stop, or systemd would kill a node that waits for space
            notifier.stopping()
            await self._hand_over()
            self._shells.mesh.broadcast(ShutdownNotice("stopped"))
        except DiskFullError:
            self._shells.mesh.broadcast(ShutdownNotice("disk"))
            raise
        finally:
            stopped.cancel()
            consensus.cancel()

    def _tick(self, notifier: Notifier) -> None:
        now = self._shells.clock()
        self._peers.set_peers(self._shells.mesh.peers, now)
        came, went = self._peers.observe(self._shells.consensus.live_peers(), now)
        for peer in sorted(came):
            log.debug("%s is up", peer, extra={"peer": peer})
        for peer in sorted(went):
            log.debug("%s is down", peer, extra={"peer": peer})
        self._conductor.tick()
        self._starting.tick()
        usual = usual_waits_s(self._core)
        for line in self._patience.lines(waits(self._core, self._peers, now), usual, now):
            log.info("%s", line)
        self._tell_condition(came, now)
        if now >= self._next_look:
            self._next_look = Monotonic(now + LOOK_EVERY_S)
            self._look(now)
        notifier.status("; ".join([summary(self._core, self._peers), *self._all_faults.values()]))
        if notifier.watchdog_interval_s is not None and now >= self._next_ping and self._goes_on(now):
            notifier.alive()
            self._next_ping = Monotonic(now + notifier.watchdog_interval_s)

    def _tell_condition(self, came: Collection[NodeName], now: Monotonic) -> None:
        mesh = self._shells.mesh
        if came or now >= self._next_look:
            mine = self._condition(self._disk())
            if audience := self._conductor.conditions.audience(mine, mesh.peers, came, now):
                mesh.broadcast(mine, to=audience)

    def _look(self, now: Monotonic) -> None:
        self._shells.trainer.spare = self._spare_time(now)
        status, study = self.status(), self._core.present_study
        rounds = Rounds() if study is None else study.rounds
        self._overdue_s = self._overdue.observe(status, rounds, now)
        if forsakes_leader(status, rounds, self._overdue_s):
            self._forsake_leader()
        elif self._forsaken and self._overdue_s == 0:
            self._forsaken = 0
            self._shells.consensus.restore_lease()
        for line in self._news.lines(status):
            about = {"peer": line.node} if line.node else {}
            log.log(line.level, "%s%s", line.text, line.more, extra={"is_news": True, **about})
            self._conductor.history.add(status.at, line.text)

    def _forsake_leader(self) -> None:
        """Stop honouring the leader's lease. If enough nodes do so, they elect a new leader."""
        self._shells.consensus.forsake()
        if self._forsaken != self._core.term:
            self._forsaken = self._core.term
            text = "no round has completed under %s for too long: allowing the election of another leader"
            log.warning(text, self._core.leader)

    def _spare_time(self, now: Monotonic) -> IdlePolicy:
        """Return the policy for the trainer's idle time. Without a leader, the studies may be stale and are omitted."""
        studies = self._core.studies.by_name
        return IdlePolicy(
            may_train=self._shells.hours.closed(now) is None,
            is_idle=not any(found.state == "open" for found in studies.values()),
            studies=None if self._core.leader is None else {name: found.digest for name, found in studies.items()},
        )

    def _goes_on(self, now: Monotonic) -> bool:
        """Return whether consensus and both worker threads are responsive. The event loop is, since it runs this."""
        participant, aggregator = self._shells.participant, self._shells.aggregator
        agrees = self._consensus_pulse.moves(self._shells.consensus.ticks, now)
        aggregates = aggregator.busy_s < AGGREGATOR_HANGS_AFTER_S
        return agrees and aggregates and participant.is_alive and aggregator.is_alive

    async def _hand_over(self) -> None:
        """Resign if this node leads: finish a commit in progress, and leave an open round to the next leader."""
        if not self._core.is_leading or not self._has_heirs:
            return
        log.info("stopping: transferring leadership")
        self._conductor.resign()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RESIGN_WITHIN_S):
                while self._core.is_leading:
                    self._conductor.tick()
                    await asyncio.sleep(TICK_S / 4)
