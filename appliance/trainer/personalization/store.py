"""Where a site keeps its own models: files that only the trainer reads and writes.

own/STUDY.json           facts about the own model, and how this site answers with each common model
own/STUDY.safetensors    the own model
own/STUDY.trying         exists while this site trains alone, and says how often that has ended the process
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

from appliance.common.ids import Digest, StudyName, digest_of
from appliance.common.study import Study
from appliance.storage.files import open_folder, read_if_there, remove_durably, set_aside, state_error, write_atomically
from appliance.trainer.personalization.ensemble_weights import EnsembleWeights

FOLDER = "own"
"""In the trainer's folder."""
ModelKind = Literal["network", "trees"]


class LocalModelRecord(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A site's own model in a study.

    Attributes:
        study: the study that the model is for.
        rows: the digest of the rows that the site has last trained on; None: none yet.
        model: the digest of the own model's bytes; None before the first training ends.
        kind: what the model is.
        why: why there can't be an own model; else empty.
        parts: how this site answers with each common model, by that model's digest.
        waiting: common models that are still to be compared, the newest one last.
    """

    study: Study
    rows: Digest | None = None
    model: Digest | None = None
    kind: ModelKind = "network"
    why: str = ""
    parts: dict[Digest, EnsembleWeights] = {}
    waiting: tuple[Digest, ...] = ()


class LocalModelStore:
    """The files of all studies. Raises StateError."""

    def __init__(self, trainers: Path) -> None:
        """``trainers``: the trainer's folder. Nothing is written before there is something to keep."""
        self._folder = trainers / FOLDER

    def get(self, study: StudyName) -> LocalModelRecord | None:
        """Return the facts about a study's own model. An unreadable file is set aside."""
        path = self._path(study, "json")
        content = read_if_there(path)
        try:
            return None if content is None else msgspec.json.decode(content, type=LocalModelRecord)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            set_aside(path)
            return None

    def put(self, own: LocalModelRecord) -> None:
        """Make it durable."""
        open_folder(self._folder)
        write_atomically(self._path(own.study.name, "json"), msgspec.json.encode(own))

    def model(self, own: LocalModelRecord) -> bytes | None:
        """Return the own model; None if its file is missing or damaged."""
        content = read_if_there(self._path(own.study.name, "safetensors"))
        return None if content is None or digest_of(content) != own.model else content

    def put_model(self, study: StudyName, content: bytes) -> Digest:
        """Replace a study's own model, durably; return its digest."""
        open_folder(self._folder)
        write_atomically(self._path(study, "safetensors"), content)
        return digest_of(content)

    def studies(self) -> Mapping[StudyName, LocalModelRecord]:
        """Return the facts about all studies' own models."""
        names = [path.name.removesuffix(".json") for path in sorted(self._folder.glob("*.json"))]
        return {name: own for name in names if (own := self.get(name)) is not None}

    def remove(self, study: StudyName) -> None:
        """Remove all files of a study."""
        for ending in ("safetensors", "trying", "json"):
            remove_durably(self._path(study, ending))

    # --- whether it has ended the process ----------------------------------------------------------------------------

    def begins(self, study: StudyName) -> int:
        """Note that this site begins to train alone; return how often that has ended the process before."""
        path = self._path(study, "trying")
        text = read_if_there(path) or b""
        before = int(text) if text.isdigit() else 0
        open_folder(self._folder)
        try:
            path.write_text(str(before + 1))  # not durable: it counts crashes of this process, not power losses
        except OSError as error:
            raise state_error("write", path, error) from error
        return before

    def ends(self, study: StudyName) -> None:
        """Note that training alone has stopped without ending the process."""
        self._path(study, "trying").unlink(missing_ok=True)

    def _path(self, study: StudyName, ending: str) -> Path:
        return self._folder / f"{study}.{ending}"
