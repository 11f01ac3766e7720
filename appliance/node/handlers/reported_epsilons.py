"""Holds a study's code to the epsilons that it reports. Nobody can verify that the code adds the noise."""

import logging
from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.errors import UnaccountedError
from appliance.common.ids import Round, StudyName, start_id
from appliance.consent.privacy_limit import Budget
from appliance.federation.rounds.participation import BUDGET_TOLERANCE, is_unaccounted
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.site.work_orders import Assignment, WorkOrder
from appliance.system.checksummed import read_or_default, write_checksummed

MAX_STUDIES = 1000
_MAGIC = b"p2pfl-node reported epsilons 1\n"

log = logging.getLogger(__name__)


class ReportedEpsilon(Struct, frozen=True, forbid_unknown_fields=True):
    """What a study's code has reported at this site.

    Attributes:
        highest: the highest epsilon of its updates.
        fallen_to: the first lower epsilon after that; None if there was none.
        last_round: the round of its latest result, counted across all studies.
        is_bound: whether ``highest`` is the highest epsilon of all sites, because this site's reports were lost.
    """

    highest: float = 0.0
    fallen_to: float | None = None
    last_round: Round = 0
    is_bound: bool = False


class ReportedEpsilons:
    """Durably stores a ``ReportedEpsilon`` for each ``start_id``. One thread may write, and any thread may read."""

    def __init__(self, path: Path) -> None:
        """Raises StateError."""
        self._path = path
        decode = msgspec.msgpack.Decoder(dict[str, ReportedEpsilon]).decode
        self.by_start: dict[str, ReportedEpsilon] = read_or_default({}, path, _MAGIC, decode)

    def has_fallen(self, start: str) -> bool:
        return self._get(start).fallen_to is not None

    def add(self, assignment: Assignment, epsilon: float) -> None:
        """Record the epsilon of a result. Raises StateError.

        Only the study's training rounds count, also at a validation-only site. A missing epsilon is no lower one.
        """
        order = assignment.order
        start = start_id(order.study.first_digest, order.started_at)
        if self.has_fallen(start):
            return

        record = self._get(start)
        has_lost_reports = record.last_round < assignment.last_contribution
        if has_lost_reports and record.highest < assignment.committed_epsilon:
            record = replace(record, highest=assignment.committed_epsilon, is_bound=True)

        is_training_round = order.kind == TRAINING_ROUND or order.study_round > 0
        if epsilon and is_training_round:
            if epsilon >= record.highest:
                record = replace(record, highest=epsilon, is_bound=False)
            elif epsilon * BUDGET_TOLERANCE < record.highest:
                record = replace(record, fallen_to=epsilon)

        self._save({start: replace(record, last_round=order.round)})
        if fall := self.describe_fall(start, order.study.name):
            log.warning("%s", fall)

    def begin_at(self, starts: Iterable[str], round_: Round) -> None:
        """Expect no reports up to a round from the studies that have no record. Raises StateError."""
        records = {start: ReportedEpsilon(last_round=round_) for start in starts if start not in self.by_start}
        if records:
            self._save(records)

    def describe_fall(self, start: str, study: StudyName) -> str:
        """Return how a study's epsilon has fallen at this site; empty if it has not."""
        known = self._get(start)
        if known.fallen_to is None:
            return ""
        if known.is_bound:
            return (
                f"the epsilon that the code of {study} reports may have fallen: this site has lost its earlier "
                f"reports, as after a restore, and {known.fallen_to:.4g} is below the {known.highest:.4g} that the "
                "study's models record"
            )
        return (
            f"the epsilon that the code of {study} reports fell from {known.highest:.4g} to {known.fallen_to:.4g}, "
            "as when a restart resets its accountant"
        )

    def require_no_fall(self, order: WorkOrder, budget: Budget) -> None:
        """Raise UnaccountedError if the study's epsilon has ever fallen at this site."""
        start = start_id(order.study.first_digest, order.started_at)
        if fall := self.describe_fall(start, order.study.name):
            raise UnaccountedError(
                f"{fall}; the data has a privacy budget ({budget.key}), so this site sends nothing more in this study",
                remedy="start a new study, with a Task or with code that saves its accountant",
            )

    def merge(self, other: "ReportedEpsilons") -> None:
        """Add another store's records. A fall outranks any other record. Raises StateError."""
        merged = {}
        for start, record in other.by_start.items():
            merged[start] = max(self._get(start), record, key=_rank)
        self._save(merged)

    def _get(self, start: str) -> ReportedEpsilon:
        return self.by_start.get(start, ReportedEpsilon())

    def _save(self, changes: dict[str, ReportedEpsilon]) -> None:
        records = [(start, record) for start, record in self.by_start.items() if start not in changes]
        records += changes.items()
        latest = dict(records[-MAX_STUDIES:])
        write_checksummed(self._path, _MAGIC, msgspec.msgpack.encode(latest))
        self.by_start = latest


def _rank(record: ReportedEpsilon) -> tuple[bool, float, Round]:
    return record.fallen_to is not None, record.highest, record.last_round


def merge_reported_epsilons(target: Path, other: Path) -> None:
    """Add the records in another file to ``target``. Raises StateError."""
    ReportedEpsilons(target).merge(ReportedEpsilons(other))


def require_accounted(order: WorkOrder, epsilon: float, budget: Budget) -> None:
    """Raise UnaccountedError if a result's epsilon exceeds that of its private study, or a trained update has none."""
    study = order.study
    limit = study.privacy.epsilon or 0.0
    if not is_unaccounted(epsilon, limit, has_trained=order.kind == TRAINING_ROUND):
        return

    if epsilon:
        cause = f"epsilon {epsilon:.4g}, above the study's {limit:g}"
        remedy = "start a study whose code adds more noise, or that has fewer rounds"
    else:
        cause = "no epsilon"
        remedy = "the code must add noise, and pass epsilon= to work.submit"
    raise UnaccountedError(
        f"the code of {study.name} reports {cause}; the data has a privacy budget ({budget.key}), so this site does "
        f"not send the update; {remedy}"
    )


def require_within_study_budget(order: WorkOrder, epsilon: float) -> None:
    """Raise UnaccountedError if a private script's result has an epsilon that no ledger can have granted."""
    limit = order.study.privacy.epsilon or 0.0
    if is_unaccounted(epsilon, limit, has_trained=True):
        raise UnaccountedError(
            f"the script of {order.study.name} reports epsilon {epsilon:.4g}, which the ledger has not granted, so "
            "this site does not send the update; the script must submit its work only through federate"
        )
