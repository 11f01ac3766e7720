"""Durable state of secure aggregation: this node's seeds, the shares that it holds, and which sum it has unmasked."""

import threading
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from appliance.common.ids import Digest, Round
from appliance.protocol.secagg_messages import CohortId, ShareWithHash
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory

MAX_STORED_COHORTS = 8
"""The limit on stored cohorts per round. Only the last can be committed, but a Byzantine leader may announce more."""


class CohortSecrets(Struct, frozen=True):
    """This node's secrets for one cohort.

    Attributes:
        roster: the cohort id.
        lock: this node's self-mask seed; empty if its update is not in the sum.
        shares: a share of each member's seed, in the order of the cohort's members.
    """

    roster: CohortId
    round: Round
    lock: Annotated[bytes, Meta(max_length=32)]
    shares: tuple[ShareWithHash, ...]


class _StoredState(Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file.

    Attributes:
        held: the secrets of recent cohorts.
        opened: the round and cohort id of the last sum that this node helped to unmask.
        base: the base model of that sum.
    """

    held: tuple[CohortSecrets, ...] = ()
    opened: tuple[Round, CohortId] | None = None
    base: str = ""


_decoder = msgspec.msgpack.Decoder(_StoredState)


class ShareStore:
    """Stores this node's seeds and shares in one file that only its owner can read. Creates the directory if needed.

    Thread-safe. Raises StateError on disk errors.
    """

    _MAGIC = b"p2pfl-node locks 1\n"

    def __init__(self, directory: Path) -> None:
        prepare_directory(directory)
        self._mutex = threading.Lock()
        self._path = directory / "locks"
        self._state = read_or_default(_StoredState(), self._path, self._MAGIC, _decoder.decode)

    def save(self, secrets: CohortSecrets) -> None:
        """Durably store a cohort's secrets, and discard the secrets of other rounds."""
        with self._mutex:
            same_round = [entry for entry in self._state.held if entry.round == secrets.round]
            held = [entry for entry in same_round if entry.roster != secrets.roster]
            held.append(secrets)
            newest = tuple(held[-MAX_STORED_COHORTS:])
            self._write(msgspec.structs.replace(self._state, held=newest))

    def release_for_unmasking(self, round_: Round, cohort_id: CohortId, base: Digest) -> CohortSecrets | None:
        """Durably record that this node helps to unmask a committed sum, then return its secrets for that cohort.

        Return None if this node has no secrets for the cohort, or has already released secrets for another sum in this
        round or for a later round. The same round with a different ``base`` is allowed: after a study is deleted, the
        next study reuses the round number.
        """
        with self._mutex:
            secrets = self._find(round_, cohort_id)
            if secrets is None:
                return None

            if self._state.opened is not None:
                released_round, released_cohort_id = self._state.opened
                if released_round == round_ and released_cohort_id == cohort_id:
                    return secrets  # this release is already recorded
                if released_round == round_ and base == self._state.base:
                    return None
                if released_round > round_:
                    return None

            self._write(msgspec.structs.replace(self._state, opened=(round_, cohort_id), base=base))
            return secrets

    def _find(self, round_: Round, cohort_id: CohortId) -> CohortSecrets | None:
        for secrets in self._state.held:
            if secrets.round == round_ and secrets.roster == cohort_id:
                return secrets
        return None

    def _write(self, state: _StoredState) -> None:
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(state))
        self._state = state
