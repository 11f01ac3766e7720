"""Finds the model that a study's ``initial`` names, and its origin, for a start, ``check`` and ``simulate`` alike."""

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from msgspec import Struct

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName
from appliance.common.zero_copy import Buffer
from appliance.protocol.study import STUDY_REF_PREFIX, Study
from appliance.study_setup.exported_model import source_digest


class Producer(Struct, frozen=True, kw_only=True):
    """The study that produced a model, and its ``StudyDetails.origins``."""

    study: Study
    origins: dict[str, list[NodeName]]


class BaseModel(Struct, frozen=True, kw_only=True):
    """The model that ``initial`` names. ``producer`` is None unless a running node knows its study."""

    content: bytes
    producer: Producer | None = None

    @property
    def origin(self) -> Study | None:
        return None if self.producer is None else self.producer.study


class CommittedModel(Protocol):
    @property
    def digest(self) -> Digest: ...
    @property
    def base(self) -> Digest | None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownStudy:
    """A study of the cluster.

    Attributes:
        models: the study's lineage, oldest first.
        best: the digest of the study's best model; None if it has no best model.
        stored: the digests of the models that are on this node.
    """

    study: Study
    models: Sequence[CommittedModel]
    best: Digest | None
    stored: Container[Digest]


def resolve_reference(initial: str, studies: Iterable[KnownStudy]) -> tuple[Digest, Study]:
    """Return the digest of the model that ``study:NAME`` refers to, and the study NAME. Raises OperatorError.

    The model is the study's best model, or its latest model if it has no best.
    """
    name = initial.removeprefix(STUDY_REF_PREFIX)
    matches = (candidate for candidate in studies if candidate.study.name == name)
    known = next(matches, None)
    if known is None or not known.models:
        raise OperatorError(f"initial: there is no study {name} that has a model", remedy="see p2pfl-node study list")

    digest = known.best or known.models[-1].digest
    if digest not in known.stored:
        raise OperatorError(
            f"initial: the best model of {name} is not on this node", remedy="start the study on another node"
        )
    return digest, known.study


def find_producer(model: Buffer, digest: Digest, studies: Iterable[KnownStudy]) -> Study | None:
    """Return the study that produced a model file, if the cluster has it."""
    digests = (digest, source_digest(model))
    for known in studies:
        produced = (entry.digest for entry in known.models if entry.base)  # an initial model has no base
        if any(produced_digest in digests for produced_digest in produced):
            return known.study
    return None
