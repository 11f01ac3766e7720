"""What a member must not forget of locked sums: its locks, the shares that it holds, and which sum it has opened."""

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
"""How many rosters of a round are kept. Only the last one can be committed, but a lying leader may name more."""


class CohortSecrets(Struct, frozen=True):
    """This node's part in one roster.

    Attributes:
        lock: its own; empty if its update is not in the sum.
        shares: of each member's lock, in the order of the roster.
    """

    roster: RosterId
    round: Round
    lock: Annotated[bytes, Meta(max_length=32)]
    shares: tuple[HeldShare, ...]


class _Kept(Struct, frozen=True, forbid_unknown_fields=True):
    """``base``: of the sum that was opened."""

    held: tuple[CohortSecrets, ...] = ()
    opened: tuple[Round, RosterId] | None = None
    base: str = ""


_decoder = msgspec.msgpack.Decoder(_Kept)


class ShareStore:
    """One durable file, readable by its owner only, in a folder that is made if it is not there. Raises StateError.

    Safe to use from several threads.
    """

    _MAGIC = b"p2pfl-node locks 1\n"

    def __init__(self, folder: Path) -> None:
        open_folder(folder)
        self._mutex = threading.Lock()
        self._path = folder / "locks"
        self._kept = read_or(_Kept(), self._path, self._MAGIC, _decoder.decode)

    def keep(self, held: CohortSecrets) -> None:
        """Make this node's part in a roster durable. What it has of earlier rounds is forgotten."""
        with self._mutex:
            others = (each for each in self._kept.held if each.round == held.round and each.roster != held.roster)
            self._write(msgspec.structs.replace(self._kept, held=(*others, held)[-ATTEMPTS_KEPT:]))

    def claim(self, round_: Round, roster: RosterId, base: Digest) -> CohortSecrets | None:
        """Return this node's part in a committed sum, after it is stored that this node helps to open that sum.

        None if it has none, or has helped to open another sum of this round, or has opened a later round's. After a
        study is deleted, another one begins the same round, on another ``base``.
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
