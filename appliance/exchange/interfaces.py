"""What the threads' work needs from outside; a test hands over something else."""

from types import TracebackType
from typing import Protocol, Self

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

from appliance.crypto.envelope.keys import PrivateKey
from appliance.rounds.participant_state import TrainerStatus
from appliance.site.work import Assignment, IdlePolicy, WorkResult


class KeyPool(Protocol):
    """Fresh RSA keys, each given once. ``appliance.crypto.envelope.key_pool`` explains each part."""

    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    @property
    def level(self) -> int: ...
    @property
    def fault(self) -> str: ...
    def take(self) -> PrivateKey: ...
    def take_reply_key(self) -> PrivateKey: ...
    def take_token_key(self) -> RSAPrivateKey: ...


class SiteTrainer(Protocol):
    """This site's trainer, as the node sees it. ``appliance.site.work_queue`` explains each part."""

    spare: IdlePolicy

    def do(self, assignment: Assignment) -> WorkResult | None: ...
    def standing(self) -> TrainerStatus: ...
