"""The privacy ledger: the budget that all studies have spent on one dataset. Only the trainer writes it.

Each release is recorded before it leaves the trainer, so the ledger never undercounts, even after a crash. A repeated
query returns the cached result at no cost.

A dataset's limit applies to the composition of all studies on its files, in whichever ledger they are.

Studies without a privacy budget are not recorded, because their privacy loss is unbounded.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from appliance.common.errors import PrivacyError, StateError
from appliance.common.ids import DataName, Digest, Round
from appliance.consent.privacy_limit import LIMIT_DELTA, Budget, find_budget
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.metric_noise import SIZES_FRACTION
from appliance.protocol.privacy_unit import PrivacyUnit
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.work_orders import RecordedStudy
from appliance.system.files import prepare_directory, write_atomically
from appliance.trainer.privacy.accounting import (
    PrivacyPlan,
    PrivacySpent,
    calibrate_plan,
    compute_epsilon,
    full_budget_sigma,
)
from appliance.trainer.privacy.ledger_entry import NO_ROUND, LedgerEntry, encode_entries, read_entries
from appliance.trainer.privacy.ledger_lock import lock_ledgers
from appliance.trainer.privacy.noisy_sizes import NoisySizes, PersonCounts, find_declared_bounds, release_person_sizes
from appliance.trainer.privacy.path_record import (
    PATHS_NAME,
    PathRecord,
    find_studies_on,
    read_paths,
    record_inherited_studies,
    record_paths,
)
from appliance.trainer.privacy.restore_record import RECONCILE_COMMAND, RECORD_NAME, UNBOUNDED_EPSILON, read_record
from appliance.trainer.privacy.shortfall import charge_shortfall

_MIN_FRACTION = 1e-12
"""Smaller budget fractions are rounding errors."""

log = logging.getLogger(__name__)


class Ledger:
    """The ledger of one dataset, stored as ``NAME.json``. One thread at a time may use an instance."""

    def __init__(self, directory: Path, data: DataName, datasets: Mapping[DataName, Data]) -> None:
        """Open the ledger of ``data``. ``datasets`` are all datasets of the site, with their limits.

        Raises StateError.
        """
        self._directory = directory
        self._path = directory / f"{data}.json"
        self._data = data
        self._datasets = datasets
        self._budget = find_budget(data, datasets)

        self._entries: dict[Digest, LedgerEntry] = {}
        self._paths: PathRecord = {}
        self._studies_on_files: set[Digest] = set()
        self._is_locked = False
        with self.locked():
            prepare_directory(directory)
            record_paths(directory, data, self._entries, datasets)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the directory, and read what other processes have written. Blocks may be nested. Raises StateError."""
        if self._is_locked:
            yield
            return

        with lock_ledgers(self._directory):
            self._read()
            self._is_locked = True
            try:
                yield
            finally:
                self._is_locked = False

    def _read(self) -> None:
        """Read the files. A file that was reverted or removed meanwhile lowers no entry."""
        self._restore = read_record(self._directory)
        for study, stored in read_entries(self._path).items():
            known = self._entries.get(study)
            if known is None or stored.covers(known):
                self._entries[study] = stored

    @property
    def budget(self) -> Budget | None:
        return self._budget

    @property
    def id_column(self) -> str:
        """The dataset's declared ``id``; empty if it has none."""
        column = self._datasets.get(self._data, Data()).id
        return column if isinstance(column, str) else ""

    def get(self, study: Digest) -> LedgerEntry | None:
        """Return a study's entry, or None if the study has no account in this ledger."""
        return self._entries.get(study)

    def put(self, study: Digest, entry: LedgerEntry) -> None:
        """Write an entry durably. Call this before releasing the result that it pays for. Raises StateError."""
        with self.locked():
            if study not in self._entries:
                record_paths(self._directory, self._data, [study], self._datasets)
                record_inherited_studies(self._directory, self._datasets)

            entries = {**self._entries, study: entry}
            write_atomically(self._path, encode_entries(entries))
            self._entries = entries

    def compare_with_cluster(self, studies: Sequence[RecordedStudy]) -> None:
        """Charge the spending that the cluster has recorded but the site's ledgers lack. Raises StateError."""
        with self.locked():
            charged = charge_shortfall(self._directory, studies)
            self._restore = read_record(self._directory)
            for data, _ in charged:
                record_paths(self._directory, data, self._restore.exhausted[data], self._datasets)
                record_inherited_studies(self._directory, self._datasets)

        for data, name in charged:
            log.warning(
                "the privacy ledger of the data %s is behind the cluster's record, as after a reverted or lost disk: "
                "the study %s counts with its entire budget",
                data,
                name,
            )

    def limit_violation(self, study: Digest, entry: LedgerEntry) -> str:
        """Return an error message if this entry would exceed the dataset's epsilon limit, otherwise an empty string."""
        budget = self._budget
        if budget is None:
            return ""

        planned = {(study, entry.spent.plan): entry}
        lost: dict[Digest, float] = {}
        counted_names = set()
        for data, digest, cost in self._find_studies(budget.names):
            counted_names.add(data)
            if isinstance(cost, LedgerEntry):
                account = (digest, cost.spent.plan)  # an account counts once, even if a ledger was copied
                if account not in planned or cost.covers(planned[account]):
                    planned[account] = cost
            else:
                lost[digest] = cost

        # The plans of these studies are lost, so their budgets add up (basic composition).
        unplanned = sum(lost.values())
        if unplanned >= UNBOUNDED_EPSILON:
            return (
                f"the privacy budget of the data {self._data} counts as spent: this site lost the account of a study "
                f"with a delta above {LIMIT_DELTA:g}; in {self._path.with_name(RECORD_NAME)}, replace 1e300 with the "
                "most that it can have spent, such as the dataset's budget at that time"
            )

        epsilon = _total_epsilon(*planned.values(), delta=LIMIT_DELTA) + unplanned
        if epsilon <= budget.epsilon:
            return ""

        message = (
            f"the privacy budget of the data {self._data} is spent: continuing the study {entry.study} would "
            f"bring it to epsilon {epsilon:.3g} at delta {LIMIT_DELTA:g}, but node.toml allows {budget.epsilon:g} "
            f"({budget.key})"
        )
        if other_names := counted_names - {self._data}:
            listed = ", ".join(sorted(other_names))
            message += f"; the studies on {listed} count too"
        former_names = counted_names - set(budget.names)
        if former_names:
            message += f" (if a path in node.toml was a mistake, correct {self._path.with_name(PATHS_NAME)})"
        if lost:
            message += f"; {unplanned:g} is for studies that a restored, reverted or lost ledger lacks"
        return message

    def _find_studies(self, names: Sequence[DataName]) -> Iterator[tuple[DataName, Digest, LedgerEntry | float]]:
        """Yield the dataset, digest and cost of each study that counts towards this dataset's limit.

        A study counts if it ran on one of ``names``, or on this dataset's files under a former name. Its cost is its
        entry, or its entire epsilon if its plan is lost.
        """
        paths = read_paths(self._directory)
        if paths != self._paths:  # comparing directories is slow
            self._studies_on_files = find_studies_on(self._datasets[self._data], paths)
            self._paths = paths
        inherited = self._studies_on_files.union(paths.get(self._data, {}))

        for data in sorted({*names, *paths, *self._restore.exhausted}):
            if data in names:
                for digest, cost in self._read_costs(data).items():
                    yield data, digest, cost
                continue

            with_known_paths = paths.get(data, {})
            counted = inherited.intersection(with_known_paths)
            if data not in self._datasets:  # a lost study on unknown files may have used this dataset's files
                for digest, epsilon in self._restore.exhausted.get(data, {}).items():
                    if epsilon and digest not in with_known_paths:
                        counted.add(digest)

            if counted:
                costs = self._read_costs(data)
                for digest in sorted(counted & costs.keys()):
                    yield data, digest, costs[digest]

    def _read_costs(self, data: DataName) -> dict[Digest, LedgerEntry | float]:
        """Return the entry of each study of a dataset, or its entire epsilon if its plan is lost."""
        if data == self._data:
            entries = self._entries
        else:
            entries = read_entries(self._directory / f"{data}.json")

        costs: dict[Digest, LedgerEntry | float] = dict(entries)
        for studies in self._restore.exhausted.values():  # the ledger may have been renamed since the charge
            for digest in studies.keys() & entries.keys():
                if studies[digest] is None:
                    costs[digest] = entries[digest].exhausted()

        for digest, epsilon in self._restore.exhausted.get(data, {}).items():
            entry = entries.get(digest)
            # An unused account may have been opened after the loss, with another plan.
            is_plan_lost = entry is None or entry.is_unused
            if epsilon is not None and is_plan_lost:
                costs[digest] = epsilon
            elif entry is not None:
                costs[digest] = entry.exhausted()
        return costs

    def require_current(self, study: Study) -> None:
        """Raise PrivacyError if this site may have lost the record of what this study or another study has spent."""
        names = (self._data,) if self._budget is None else self._budget.names
        for data in names:
            if self._restore.is_outdated(data):
                raise PrivacyError(
                    f"the privacy ledger of the data {data} was restored from a backup, and may lack what was spent "
                    "since",
                    remedy=f"run {RECONCILE_COMMAND}",
                )

        if study.digest in self._restore.exhausted.get(self._data, {}):
            raise PrivacyError(
                f"the study {study.name} counts as having spent its privacy budget here, because this site's ledger "
                f"was restored, reverted or lost; leave it with p2pfl-node study refuse {study.name}, or start "
                "another study"
            )


def record_ledger_paths(directory: Path, datasets: Mapping[DataName, Data]) -> None:
    """Record the present paths of all ledgers. Release 0.4 recorded none, and node.toml may have changed."""
    names = {path.stem for path in directory.glob("*.json")}
    for data in sorted({*names, *datasets}):
        try:
            lost = read_record(directory).exhausted.get(data, {})
            entries = read_entries(directory / f"{data}.json")
            record_paths(directory, data, [*entries, *lost], datasets)
            if data not in datasets and data not in read_paths(directory):
                log.warning(
                    "the privacy ledger of the data %s counts for no dataset; if you have renamed that data, "
                    "configure it under its old name too",
                    data,
                )
        except StateError as error:  # it fails the studies that need this ledger, and must not stop the others
            log.warning("%s", error)

    try:
        record_inherited_studies(directory, datasets)
    except StateError as error:  # it must not stop the studies that need no ledger
        log.warning("%s", error)


def copy_ledgers(source: Path, target: Path) -> None:
    """Copy the readable files of a ledger directory, so that a dry run charges only the copy."""
    with contextlib.suppress(PermissionError):
        for path in (*source.glob("*.json"), source / RECORD_NAME, source / PATHS_NAME):
            with contextlib.suppress(FileNotFoundError):
                content = path.read_bytes()
                target.mkdir(exist_ok=True)
                (target / path.name).write_bytes(content)


def _total_epsilon(*entries: LedgerEntry, delta: float | None = None) -> float:
    """Return the composed epsilon of the entries. Without ``delta``, it holds at the smallest of their deltas."""
    stable = []
    legacy = []
    for entry in entries:
        stable_part = entry.stable_spent
        legacy_part = entry.spent.since(stable_part)
        if _is_nonzero(stable_part):
            stable.append(stable_part)
        if _is_nonzero(legacy_part):
            legacy.append(legacy_part)
    return compute_epsilon(tuple(stable), tuple(legacy), delta)


def _is_nonzero(spent: PrivacySpent) -> bool:
    return spent.rounds > 0 or spent.shares > _MIN_FRACTION


def _require_unit(study: Study, plan: PrivacyPlan, *, unit: PrivacyUnit, id_column: str) -> None:
    """Raise PrivacyError if the dataset no longer gives the units for which the study's budget is planned."""
    if plan.unit == "row" and not study.is_private_script:
        return

    remedy = f"restore id and privacy_unit under [data.{study.task.data}], or start another study"
    if unit != plan.unit:
        raise PrivacyError(
            f"the study {study.name} protects each {plan.unit} here, but node.toml now declares each {unit}",
            remedy=remedy,
        )
    if id_column != plan.id_column:
        raise PrivacyError(f"the study {study.name} began with another id than node.toml now declares", remedy=remedy)


class PrivacyAccount:
    """Charges one study's releases to a ledger.

    Attributes:
        plan: the allocation of the study's budget at this site.
        rng: the source of all noise.
    """

    def __init__(
        self,
        ledger: Ledger,
        study: Study,
        train_size: int,
        validation_size: int,
        rng: SecureRandom = SecureRandom(),  # noqa: B008 - has no state
        *,
        unit: PrivacyUnit = "row",
        persons: PersonCounts | None = None,
    ) -> None:
        """Open the account. A new account first pays for the noisy numbers of training and validation units.

        An account keeps its unit, so a task that has begun by row continues by row: use ``plan.unit``.
        For a task by person, ``persons`` takes the place of the two sizes.
        Raises PrivacyError if the data set's limit is already reached or the unit has changed, and StateError.
        """
        self.rng = rng
        self._ledger = ledger
        self._study = study
        self._round: Round | None = None

        with ledger.locked():
            ledger.require_current(study)
            entry = ledger.get(study.digest)
            if entry is None:
                entry = self._new_entry(train_size, validation_size, unit, persons)
                if violation := ledger.limit_violation(study.digest, entry):
                    raise PrivacyError(violation)
                ledger.put(study.digest, entry)

        _require_unit(study, entry.spent.plan, unit=unit, id_column=ledger.id_column)
        self._entry = entry
        self.plan: PrivacyPlan = entry.spent.plan

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the ledgers, and continue from what any other process has charged to this account."""
        with self._ledger.locked():
            self._entry = self._ledger.get(self._study.digest) or self._entry
            yield

    def _new_entry(
        self, train_size: int, validation_size: int, unit: PrivacyUnit, persons: PersonCounts | None
    ) -> LedgerEntry:
        """Add noise to the exact sizes, and return an unused entry with a plan for the noisy sizes."""
        study = self._study
        sigma = full_budget_sigma(study)
        if persons is None:
            sizes = self._release_sizes(train_size, validation_size, sigma)
        else:
            sizes = release_person_sizes(persons, sigma, self.rng, find_declared_bounds(study))

        plan = calibrate_plan(study, sigma, sizes.rows, sizes.cases, max_rows=sizes.max_rows)
        id_column = self._ledger.id_column if unit == "person" else ""
        plan = replace(plan, unit=unit, id_column=id_column, has_single_events=sizes.has_single_events)
        return LedgerEntry.new(study.name, plan).with_last_round(NO_ROUND)

    def _release_sizes(self, train_size: int, validation_size: int, sigma: float) -> NoisySizes:
        # A site that only validates counts its training samples in both sizes.
        # With ``initial``, a training sample can keep an equal one in the validation set (``sample_history``).
        if self._study.validation_sites or self._study.initial:
            sensitivity = 2**0.5
        else:
            sensitivity = 1.0
        size_sigma = sensitivity * sigma / SIZES_FRACTION**0.5

        train_noise, validation_noise = self.rng.normal(2) * size_sigma
        noisy_train_size = max(1, train_size + round(train_noise))
        noisy_validation_size = max(1, validation_size + round(validation_noise))
        return NoisySizes(rows=noisy_train_size, cases=noisy_validation_size)

    @property
    def epsilon(self) -> float:
        """The epsilon that the study has spent here so far."""
        return _total_epsilon(self._entry)

    def begin_round(self, number: Round, recorded: Sequence[RecordedStudy]) -> None:
        """Compare the ledgers with the cluster's record, and note the round. Call this before a round's releases.

        Raises PrivacyError if the study can't continue at this site, and StateError.
        """
        with self._locked():
            self._ledger.compare_with_cluster(recorded)
            self._ledger.require_current(self._study)

            # The noisy sizes were paid for before the comparison, and this round is the first to release them.
            if self._entry.is_unused:
                if violation := self._ledger.limit_violation(self._study.digest, self._entry):
                    raise PrivacyError(violation)

            self._round = max(number, self._entry.last_round or 0)
            self._save(self._entry)

    def check_round_budget(self) -> None:
        """Raise PrivacyError if the remaining budget does not cover another round."""
        self._entry_after_round()

    def exceeded_budget(self) -> Budget | None:
        """Return the dataset's budget if it does not cover the rest of the study's plan, otherwise None."""
        if self._ledger.limit_violation(self._study.digest, self._entry.exhausted()):
            return self._ledger.budget
        return None

    def next_round_exceeds_limit(self) -> bool:
        """Return whether the plan has another round, which the dataset's budget does not cover."""
        entry = self._entry.with_charge(rounds=1)
        if entry is None:
            return False
        return bool(self._ledger.limit_violation(self._study.digest, entry))

    def charge_round(self, weights: Digest) -> None:
        """Charge one round for releasing these weights. Releasing the same weights again is free.

        Raises PrivacyError if the remaining budget is insufficient, and StateError.
        """
        with self._locked():
            if weights != self._entry.handed_in:
                entry = self._entry_after_round()
                self._save(replace(entry, handed_in=weights))

    def charge_attempt(self) -> None:
        """Charge one round before it trains, whether or not its result will ever be released.

        Raises PrivacyError if the remaining budget is insufficient, and StateError.
        """
        with self._locked():
            self._save(self._entry_after_round())

    def query(self, key: str, fraction: float, compute: Callable[[], bytes]) -> bytes | None:
        """Return the cached result of a noisy query, or compute it and charge a fraction of the budget.

        Returns None if the remaining budget is insufficient. Raises StateError.
        """
        cached = self._entry.answers.get(key)
        if cached is not None:
            return cached

        if self._entry.with_charge(fraction=fraction) is None:
            return None
        result = compute()  # may take long, so the ledgers are not locked yet

        with self._locked():
            entry = self._entry.with_charge(fraction=fraction)
            if entry is None or self._ledger.limit_violation(self._study.digest, entry):
                return None
            answers = {**entry.answers, key: result}
            self._save(replace(entry, answers=answers))
        return result

    def _entry_after_round(self) -> LedgerEntry:
        """Return the entry with one more round charged, without saving it. Raises PrivacyError."""
        entry = self._entry.with_charge(rounds=1)
        if entry is None:
            outcome = "trained or interrupted" if self._study.is_private_script else "trained"
            raise PrivacyError(
                f"the study {self._study.name} has spent its privacy budget here: all {self.plan.rounds} rounds are "
                f"{outcome}",
                remedy="to continue, start another study",
            )
        if violation := self._ledger.limit_violation(self._study.digest, entry):
            raise PrivacyError(violation)
        return entry

    def _save(self, entry: LedgerEntry) -> None:
        if self._round is not None:
            entry = entry.with_last_round(self._round)
        self._ledger.put(self._study.digest, entry)
        self._entry = entry
