"""Stores this node's proposals, with their initial models and their code. No peer can read them."""

import functools
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, StudyName
from appliance.federation.storage.models import ModelStore
from appliance.protocol.study import Study
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove_durably, write_atomically

_MAGIC = b"p2pfl-node proposal 1\n"
_WEIGHTS_MAGIC = b"p2pfl-node proposed weights 1\n"
_SUFFIX = ".proposal"
_RESTORED_MARKER = "restored"
PROPOSALS_DIR = "proposals"


class Proposal(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A study that a user of this site has proposed.

    Attributes:
        initial, bundle: the digests of the uploaded initial model and code archive; None if there is no such file.
        user, at: who has proposed the study, and the wall time at that moment.
        sequence_number: the number of this site's next request at that moment. It tells a later start of the study
            from an earlier one, which a restarted node sees again when it replays its log.
        note: the operator's comment on a refusal.
        is_restored: whether it comes from a backup, and so may have run, or been refused or deleted, since.
    """

    study: Study
    initial: Digest | None
    bundle: Digest | None
    user: str
    at: float
    sequence_number: int
    is_refused: bool = False
    note: str = ""
    is_restored: bool = False

    @property
    def uploads(self) -> list[Digest]:
        return [digest for digest in (self.initial, self.bundle) if digest is not None]


_Weights = dict[Digest, Digest]
"""The digest of the uploaded model, by the digest of each study that has ever been proposed with one."""

_decoder = msgspec.msgpack.Decoder(Proposal)
_weights_decoder = msgspec.msgpack.Decoder(_Weights)


def mark_as_restored(state: Path) -> None:
    """Record that the proposals in a state directory come from a backup. Raises StateError."""
    directory = state / PROPOSALS_DIR
    if directory.is_dir():
        write_atomically(directory / _RESTORED_MARKER, b"")


class ProposalStore:
    """A directory with a file for each proposal, which is created on first use. Raises StateError.

    Attributes:
        by_name: the proposals, oldest first.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._weights_path = directory / "weights"
        self._weights: _Weights = read_or_default(
            default={}, path=self._weights_path, magic=_WEIGHTS_MAGIC, decode=_weights_decoder.decode
        )

        proposals = []
        for path in directory.glob(f"*{_SUFFIX}"):
            proposal = read_or_default(default=None, path=path, magic=_MAGIC, decode=_decoder.decode)
            if proposal is not None:
                proposals.append(proposal)
        proposals.sort(key=lambda proposal: proposal.at)
        self.by_name: dict[StudyName, Proposal] = {proposal.study.name: proposal for proposal in proposals}

        marker = directory / _RESTORED_MARKER
        if marker.exists():
            for proposal in proposals:
                self.put(replace(proposal, is_restored=True))
            remove_durably(marker)

    @functools.cached_property
    def uploads(self) -> ModelStore:
        prepare_directory(self._directory)
        return ModelStore(self._directory / "uploads")

    def require_same_weights(self, proposal: Proposal) -> None:
        """Raise OperatorError if a proposal's digest, which a reviewer may have noted, has stood for other weights."""
        if self._weights.get(proposal.study.digest, proposal.initial) != proposal.initial:
            raise OperatorError(
                "initial: these settings were proposed with other weights",
                remedy="rename the file, so that the study gets another digest",
            )

    def put(self, proposal: Proposal) -> None:
        """Add a proposal whose files are in ``uploads``. It replaces a proposal with the same name."""
        name = proposal.study.name
        self.require_same_weights(proposal)
        prepare_directory(self._directory)
        if proposal.initial is not None:
            self._weights[proposal.study.digest] = proposal.initial
            write_checksummed(self._weights_path, _WEIGHTS_MAGIC, msgspec.msgpack.encode(self._weights))
        write_checksummed(self._path(name), _MAGIC, msgspec.msgpack.encode(proposal))

        replaced = self.by_name.pop(name, None)
        self.by_name[name] = proposal
        if replaced is not None:
            self._release_uploads(replaced)

    def remove(self, name: StudyName) -> None:
        remove_durably(self._path(name))
        self._release_uploads(self.by_name.pop(name))

    def _release_uploads(self, proposal: Proposal) -> None:
        unused = set(proposal.uploads)
        for other in self.by_name.values():
            unused.difference_update(other.uploads)
        for digest in filter(self.uploads.has, unused):
            file = self.uploads.open_unverified(digest)  # so that closing frees a large file, off the event loop
            remove_durably(self.uploads.path(digest))
            file.close()

    def _path(self, name: StudyName) -> Path:
        return self._directory / f"{name}{_SUFFIX}"


def proposal_version(path: Path) -> tuple[float, ...]:
    """Return a value that grows if a name is refused or proposed again; empty for a damaged file. Raises StateError."""
    proposal = read_or_default(default=None, path=path, magic=_MAGIC, decode=_decoder.decode)
    return () if proposal is None else (proposal.at, proposal.is_refused)


def merge_proposed_weights(target: Path, other: Path) -> None:
    """Add another copy of the record of proposed weights to ``target``. Raises StateError."""
    weights: _Weights = {}
    for path in (target, other):
        stored: _Weights = read_or_default({}, path, _WEIGHTS_MAGIC, _weights_decoder.decode)
        weights.update(stored)
    write_checksummed(target, _WEIGHTS_MAGIC, msgspec.msgpack.encode(weights))
