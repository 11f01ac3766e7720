"""The node's record of which member proposed which code.

Commands read it to tell another member's code from a draft while the node is down, or after the study's deletion.
It grants nothing: approvals are the operator's files.
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.errors import StateError
from appliance.common.ids import Digest, NodeName, StudyName, compute_digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.system.files import read_if_exists, write_atomically

ORIGINS_FILE = "code-origins.json"
"""In the node's state directory. It exists only once a study has had code."""
MAX_ORIGINS = 10_000


class CodeOrigin(Struct, frozen=True):
    """A study with code.

    Attributes:
        study: the study's digest.
        code: the study's ``task.bundle`` or ``task.code``.
        by: the member that proposed the study.
        is_own: whether this site has started the study.
        is_refused: whether this site has refused the study.
        is_listed: whether the cluster still has the study.
        sources: the ``sources_digest`` of the study's bundle; None until the node has the bundle.
    """

    study: Digest
    code: Digest
    name: StudyName
    by: NodeName
    has_bundle: bool
    is_own: bool
    is_refused: bool
    is_listed: bool
    sources: Digest | None = None

    @classmethod
    def of_study(
        cls, study: Study, *, by: NodeName, is_own: bool, is_refused: bool, is_listed: bool
    ) -> "CodeOrigin | None":
        """Return the origin of a study's code, or None if the study pins no code."""
        code = study.task.code_digest
        if not code:
            return None

        return cls(
            study=study.digest,
            code=code,
            name=study.name,
            by=by,
            has_bundle=bool(study.task.bundle),
            is_own=is_own,
            is_refused=is_refused,
            is_listed=is_listed,
        )


_decoder = msgspec.json.Decoder(list[CodeOrigin])


def sources_digest(bundle: Bundle) -> Digest:
    """Return a digest of the Python files' content, which stays the same if other files are added or left out."""
    sources = sorted(text for path, text in bundle.files.items() if path.endswith(".py"))
    return compute_digest(msgspec.json.encode(sources))


class CorruptOriginsError(StateError):
    """The record can't be decoded."""


def read_origins(state: Path) -> list[CodeOrigin]:
    """Return the recorded studies, oldest first. Raises StateError."""
    path = state / ORIGINS_FILE
    content = read_if_exists(path)
    if content is None:
        return []

    try:
        return _decoder.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise CorruptOriginsError(f"{path} is corrupt", remedy="restart the node, which writes it again") from None


def write_origins(state: Path, origins: Sequence[CodeOrigin]) -> None:
    """Store the newest studies, readable by the users who operate the node. Raises StateError."""
    content = msgspec.json.encode(origins[-MAX_ORIGINS:])
    write_atomically(state / ORIGINS_FILE, content, mode=0o644)
