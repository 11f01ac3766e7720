"""Durable state of secure aggregation: this node's seeds, the shares that it holds, and which sum it has unmasked."""

import threading
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from appliance.common.ids import Digest, Round
from appliance.protocol.secagg_messages import HeldShare, RosterId
from appliance.storage.checksummed import read_or, write_checked
from appliance.storage.files import open_folder

ATTEMPTS_KEPT = 8
"""Cohorts stored per round. Only the last can be committed, but a Byzantine leader may announce more."""


class CohortSecrets(Struct, frozen=True):
    """This node's secrets for one cohort.

    Attributes:
        roster: the cohort id.
        lock: this node's self-mask seed; empty if its update is not in the sum.
        shares: a share of each member's seed, in the order of the cohort's members.
    """

    roster: RosterId
    round: Round
    lock: Annotated[bytes, Meta(max_length=32)]
    shares: tuple[HeldShare, ...]


class _Kept(Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file.

    Attributes:
        held: the secrets of recent cohorts.
        opened: the round and cohort id of the last sum that this node helped to unmask.
        base: the base model of that sum.
    """

    held: tuple[CohortSecrets, ...] = ()
    opened: tuple[Round, RosterId] | None = None
    base: str = ""


_decoder = msgspec.msgpack.Decoder(_Kept)


class ShareStore:
    """Stores the state in one file that only its owner can read, and creates the directory if necessary.

    Thread-safe. Raises StateError on disk errors.
    """

    _MAGIC = b"p2pfl-node locks 1\n"

    def __init__(self, folder: Path) -> None:
        open_folder(folder)
        self._mutex = threading.Lock()
        self._path = folder / "locks"
        self._kept = read_or(_Kept(), self._path, self._MAGIC, _decoder.decode)

    def keep(self, held: CohortSecrets) -> None:
        """Durably store a cohort's secrets, and discard those of other rounds."""
        with self._mutex:
            others = (each for each in self._kept.held if each.round == held.round and each.roster != held.roster)
            self._write(msgspec.structs.replace(self._kept, held=(*others, held)[-ATTEMPTS_KEPT:]))

    def claim(self, round_: Round, roster: RosterId, base: Digest) -> CohortSecrets | None:
        """Durably record that this node helps to unmask a committed sum, then return its secrets for that cohort.

        Return None if it has no secrets, or has already released those of another sum in this round or of a later
        round. The same round with a different ``base`` is allowed: after a study is deleted, the next one reuses the
        round number.
        """
        with self._mutex:
            held = next((each for each in self._kept.held if (each.round, each.roster) == (round_, roster)), None)
            opened = self._kept.opened
            if held is None or opened == (round_, roster):
                return held
            if opened is not None and (opened[0] > round_ or (opened[0] == round_ and base == self._kept.base)):
                return None
            self._write(msgspec.structs.replace(self._kept, opened=(round_, roster), base=base))
            return held

    def _write(self, kept: _Kept) -> None:
        write_checked(self._path, self._MAGIC, msgspec.msgpack.encode(kept))
        self._kept = kept
