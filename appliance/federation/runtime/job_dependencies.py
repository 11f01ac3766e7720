"""Interfaces that the worker threads depend on, so that tests can substitute fakes."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

from appliance.cluster.crypto.envelope.keys import PrivateKey
from appliance.common.ids import Digest, StudyName
from appliance.federation.rounds.participant_state import TrainerStatus
from appliance.federation.runtime.readiness import Readiness
from appliance.federation.runtime.script_reports import ScriptReports
from appliance.federation.storage.data_reports import DataReportStore
from appliance.protocol.bundle import Bundle
from appliance.protocol.messages import SiteProblem, SitePrograms
from appliance.site.alone_orders import AloneOrder, AloneResult
from appliance.site.script_sums import ScriptSums
from appliance.site.work_orders import (
    Assignment,
    FollowedStudy,
    IdlePolicy,
    ServerAppOutcome,
    SiteInfo,
    WorkOrder,
    WorkResult,
)


class KeyPool(AbstractContextManager["KeyPool", None], Protocol):
    """A source of fresh RSA keys, each returned once. Documented in ``appliance.cluster.crypto.envelope.key_pool``."""

    @property
    def available(self) -> int: ...
    @property
    def fault(self) -> str: ...
    def acquire_long_key(self) -> PrivateKey: ...
    def acquire_reply_key(self) -> PrivateKey: ...
    def acquire_token_key(self) -> RSAPrivateKey: ...


class StudyCode(NamedTuple):
    """What a trainer needs from the node to run bundles. Documented in ``appliance.node.handlers``."""

    read_bundle: Callable[[Digest], Bundle]
    list_server_apps: Callable[[], list[FollowedStudy]]
    on_outcome: Callable[[ServerAppOutcome], Awaitable[None]]
    find_sums: Callable[[StudyName], ScriptSums]


class AloneTraining(Protocol):
    """The studies that the trainer trains by itself. Documented in ``appliance.node.handlers.site_gains``."""

    def list_orders(self) -> list[AloneOrder]: ...
    def expects_work(self) -> bool: ...
    async def on_result(self, result: AloneResult) -> None: ...


class FailedWork(NamedTuple):
    """A failed order, with what all sites may know of the cause."""

    order: WorkOrder
    problem: SiteProblem


class SiteTrainer(Protocol):
    """The node's interface to the site's trainer. Documented in ``appliance.node.api.work_queue``."""

    idle_policy: IdlePolicy
    info: SiteInfo
    code: StudyCode | None
    alone: AloneTraining | None
    lacks_sandbox: bool
    problems: tuple[SiteProblem, ...]
    failed_attempts: dict[StudyName, int]
    failure_kinds: dict[StudyName, str]
    readiness: Readiness
    scripts: ScriptReports
    data_reports: DataReportStore | None

    @property
    def device(self) -> str: ...
    @property
    def programs(self) -> SitePrograms | None: ...
    def run(self, assignment: Assignment) -> WorkResult | None: ...
    def status(self) -> TrainerStatus: ...
    def take_failed_work(self) -> list[FailedWork]: ...
    def serves(self, study: StudyName) -> bool: ...
