"""Stores this node's proposals, with their initial models and their code. No peer can read them."""

import functools
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.ids import Digest, StudyName
from appliance.federation.storage.models import ModelStore
from appliance.protocol.study import Study
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove_durably

_MAGIC = b"p2pfl-node proposal 1\n"
_SUFFIX = ".proposal"


class Proposal(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A study that a user of this site has proposed.

    Attributes:
        initial, bundle: the digests of the uploaded initial model and code archive; None if there is no such file.
        user, at: who has proposed the study, and the wall time at that moment.
        sequence_number: the number of this site's next request at that moment. It tells a later start of the study
            from an earlier one, which a restarted node sees again when it replays its log.
        note: the operator's comment on a refusal.
    """

    study: Study
    initial: Digest | None
    bundle: Digest | None
    user: str
    at: float
    sequence_number: int
    is_refused: bool = False
    note: str = ""

    @property
    def uploads(self) -> list[Digest]:
        return [digest for digest in (self.initial, self.bundle) if digest is not None]


_decoder = msgspec.msgpack.Decoder(Proposal)


class ProposalStore:
    """A directory with a file for each proposal, which is created on first use. Raises StateError.

    Attributes:
        by_name: the proposals, oldest first.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

        proposals = []
        for path in directory.glob(f"*{_SUFFIX}"):
            proposal = read_or_default(default=None, path=path, magic=_MAGIC, decode=_decoder.decode)
            if proposal is not None:
                proposals.append(proposal)
        proposals.sort(key=lambda proposal: proposal.at)
        self.by_name: dict[StudyName, Proposal] = {proposal.study.name: proposal for proposal in proposals}

    @functools.cached_property
    def uploads(self) -> ModelStore:
        prepare_directory(self._directory)
        return ModelStore(self._directory / "uploads")

    def put(self, proposal: Proposal) -> None:
        """Add a proposal whose files are in ``uploads``. It replaces a proposal with the same name."""
        name = proposal.study.name
        prepare_directory(self._directory)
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
        for digest in unused:
            remove_durably(self.uploads.path(digest))

    def _path(self, name: StudyName) -> Path:
        return self._directory / f"{name}{_SUFFIX}"
