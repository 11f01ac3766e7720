"""A site without a node, for ``check`` and ``simulate``. It executes the work orders that a node would give."""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from appliance.aggregation.initial_model import describe_initial_model, initial_model_chunks
from appliance.common.errors import NoStepError, OperatorError, RemoteError
from appliance.common.ids import DataName, NodeName, compute_digest
from appliance.federation.rounds.stepless_rounds import MAX_ATTEMPTS
from appliance.protocol.data_reports import ValueCounts
from appliance.protocol.model_metadata import INITIAL_MODEL, Metrics
from appliance.protocol.settings import Data, Machine
from appliance.protocol.study import InitialModel, Study
from appliance.site.work_orders import WorkOrder, WorkResult
from appliance.study_setup.base_model import BaseModel


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteSetup:
    """What a site's trainer takes from its node.toml.

    Attributes:
        trainer_dir: the real trainer's state directory, which is only ever read.
        alias: what messages call the site instead of ``name``, such as the name of its table.
        allows_any_metric: see ``Assignment``.
    """

    name: NodeName
    datasets: Mapping[DataName, Data]
    machine: Machine = field(default_factory=Machine)
    code_dir: Path | None = None
    trainer_dir: Path | None = None
    alias: str = ""
    allows_any_metric: bool = False

    @property
    def label(self) -> str:
        return self.alias or self.name


@dataclass(frozen=True, slots=True, kw_only=True)
class Submission:
    """A result that a node would accept, with its weights.

    Attributes:
        may_overlap: whether the validation set may have samples that trained the initial model.
        removed_samples: the number of validation samples that are left out, because they trained the initial model.
        row_notes: see ``SampleHistory.describe_rows``.
        notices, metric_names: see ``Assignment``.
        local_metrics: a private script's metrics of the base model, which are not in ``result``.
    """

    result: WorkResult
    weights: bytes
    may_overlap: bool = False
    removed_samples: int = 0
    row_notes: list[str] = field(default_factory=list)
    value_counts: ValueCounts = field(default_factory=dict)
    notices: Mapping[str, str] = field(default_factory=dict)
    metric_names: tuple[str, ...] = ()
    local_metrics: Metrics | None = None


class SiteTrainer(Protocol):
    """Whatever does a site's work: the built-in trainer, or a bundle's program."""

    def execute(self, order: WorkOrder, base: bytes | None) -> Submission:
        """Do the work on the model with the digest ``order.base``. Raises OperatorError."""


def train_until_stepped(site: SiteTrainer, order: WorkOrder, base: bytes) -> Submission:
    """Do a round that needs this site, as often as a node would while it takes no step. Raises OperatorError."""
    for _ in range(MAX_ATTEMPTS - 1):
        with contextlib.suppress(NoStepError):
            return site.execute(order, base)
    return site.execute(order, base)


def create_initial_model(site: SiteTrainer, study: Study, base: BaseModel | None) -> tuple[InitialModel, bytes]:
    """Have a site create a study's initial model. Return its description and its bytes. Raises OperatorError."""
    given = None if base is None else base.content
    digest = None if given is None else compute_digest(given)
    order = WorkOrder(kind=INITIAL_MODEL, round=0, base=digest, study=study)
    submission = site.execute(order, given)

    try:
        model = b"".join(initial_model_chunks(study, given, submission.weights))
    except RemoteError as error:
        raise OperatorError(f"initial: it is not a model of this task: {error.reason}") from None

    result = submission.result
    description = describe_initial_model(study, model, compute_digest(model), result.task, result)
    return description, model


@contextlib.contextmanager
def naming_site(name: NodeName) -> Iterator[None]:
    """Put a site's name before the message of an OperatorError."""
    try:
        yield
    except OperatorError as error:
        raise error.with_context(name) from None
