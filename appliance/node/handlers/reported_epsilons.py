"""Holds a study's code to the epsilons that it reports. Nobody can verify that the code adds the noise."""

from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.errors import UnaccountedError
from appliance.common.ids import start_id
from appliance.consent.privacy_limit import Budget
from appliance.federation.rounds.participation import BUDGET_TOLERANCE, is_unaccounted
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.site.work_orders import WorkOrder
from appliance.system.checksummed import read_or_default, write_checksummed

MAX_STUDIES = 1000
_MAGIC = b"p2pfl-node reported epsilons 1\n"


class ReportedEpsilon(Struct, frozen=True, forbid_unknown_fields=True):
    """The highest epsilon of a study's updates at this site, and the first lower one after it, if there was one."""

    highest: float = 0.0
    fallen_to: float | None = None


class ReportedEpsilons:
    """Durably stores a ``ReportedEpsilon`` for each ``start_id``. One thread may write, and any thread may read."""

    def __init__(self, path: Path) -> None:
        """Raises StateError."""
        self._path = path
        decode = msgspec.msgpack.Decoder(dict[str, ReportedEpsilon]).decode
        self.by_start: dict[str, ReportedEpsilon] = read_or_default({}, path, _MAGIC, decode)

    def has_fallen(self, start: str) -> bool:
        return self._get(start).fallen_to is not None

    def add(self, order: WorkOrder, epsilon: float) -> None:
        """Record the epsilon of a result. Raises StateError.

        Only the study's training rounds count, also at a validation-only site. A missing epsilon is no lower one.
        """
        is_training_round = order.kind == TRAINING_ROUND or order.study_round > 0
        start = start_id(order.study.digest, order.started_at)
        if not epsilon or not is_training_round or self.has_fallen(start):
            return

        known = self._get(start)
        if epsilon > known.highest:
            self._save({start: ReportedEpsilon(highest=epsilon)})
        elif epsilon * BUDGET_TOLERANCE < known.highest:
            self._save({start: replace(known, fallen_to=epsilon)})

    def require_no_fall(self, order: WorkOrder, budget: Budget) -> None:
        """Raise UnaccountedError if the study's epsilon has ever fallen at this site."""
        known = self._get(start_id(order.study.digest, order.started_at))
        if known.fallen_to is None:
            return
        raise UnaccountedError(
            f"the epsilon that the code of {order.study.name} reports fell from {known.highest:.4g} to "
            f"{known.fallen_to:.4g}, as when a restart resets its accountant; the data has a privacy budget "
            f"({budget.key}), so this site sends nothing more in this study; start a new study, with a Task or with "
            "code that saves its accountant"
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


def _rank(record: ReportedEpsilon) -> tuple[bool, float]:
    return record.fallen_to is not None, record.highest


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
