"""What a site reports about the state of its dataset. No report holds a hash of the data."""

from typing import Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from appliance.protocol.model_metadata import SampleCount
from appliance.protocol.privacy_unit import PrivacyUnit
from appliance.protocol.requirements import MAX_TEXT_LENGTH, PUBLIC_VERSION, recorded_requirements
from appliance.protocol.study import Study

ChangeCount = Annotated[int, Meta(ge=0, lt=2**31)]
EvaluatedRows = Literal["", "unseen", "split"]
ValueCounts = dict[str, list[float]]
"""The rows with each value, by column; see ``task_types.value_counts``."""
MAX_REPORTED_PACKAGES = 30
MAX_VERSION_LENGTH = 40
VERSION_PATTERN = rf"^({PUBLIC_VERSION}|unknown|)\Z"
PackageVersions = Annotated[
    dict[
        Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)],
        Annotated[str, Meta(max_length=MAX_VERSION_LENGTH, pattern=VERSION_PATTERN)],
    ],
    Meta(max_length=MAX_REPORTED_PACKAGES),
]


class DataState(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The state of a site's data in one study, which the other sites may know unless the study has ``epsilon``.

    It holds counters instead of events, so that a report can be repeated, or lost in a restart.

    Attributes:
        revision: how often the dataset has changed since the site's first study of it.
        changes: how often the dataset has changed during this study.
        validation_changes: how many of those changes have altered the validation set.
        lacks_validation: whether too few validation rows are left, or too many have changed, so that it has no metrics.
        uses_fallback: whether the site lacks the study's group column, and splits by ``split.columns``.
        rows: with ``rounds.rows``, whether the site evaluates its unseen rows, or can't tell them and evaluates its
            validation split. Empty in other studies.
        total_rows: with ``Study.shares_total_rows``, the site's labelled rows in the cohort; 0 if it shares no metrics.
        differs_from_initial: whether rows were added, edited or removed since the site trained the initial model.
        rows_per_person: a power of two that no person's rows in the shared metrics exceed. It is 0 unless the minimum
            counts of a binary classifier's result need it.
        has_enough_persons: with ``rows_per_person``, whether each class has ten persons, or as many persons as rows.
            The minimum count of a class then holds for its rows. Sites before protocol 8 never said so.
        packages: the site's version of each package of ``task.requirements``, unless the study states exactly that
            version. It is empty for a package that is not installed.
        privacy_unit: with ``privacy.epsilon``, what the site's ledger protects in this study.
    """

    revision: ChangeCount = 0
    changes: ChangeCount = 0
    validation_changes: ChangeCount = 0
    lacks_validation: bool = False
    uses_fallback: bool = False
    rows: EvaluatedRows = ""
    total_rows: SampleCount = 0
    differs_from_initial: bool = False
    rows_per_person: SampleCount = 0
    packages: PackageVersions = {}
    has_enough_persons: bool = False
    privacy_unit: PrivacyUnit = "row"

    @property
    def rows_per_person_of_small_class(self) -> int:
        """``rows_per_person`` if the rows of a class may hide that it has too few persons; otherwise 0."""
        return 0 if self.has_enough_persons else self.rows_per_person

    @property
    def has_only_declarations(self) -> bool:
        """Whether the state names packages or a privacy unit, and has nothing that depends on the site's rows."""
        return self != DataState() and self == DataState(packages=self.packages, privacy_unit=self.privacy_unit)

    def to_share(self, study: Study, recorded: "DataState") -> "DataState":
        """Return the state that the log must have before the site's update is sent; it has ``recorded``."""
        # A version stays recorded after an upgrade, because it has trained the model.
        versions = recorded.packages | self.packages
        names = _package_names(study)
        known = [name for name in versions if name in names]
        packages = {name: versions[name] for name in sorted(known[:MAX_REPORTED_PACKAGES])}
        if study.privacy.epsilon is not None:  # a single row can change the rest, which would bypass the noise
            return DataState(packages=packages, privacy_unit=self.privacy_unit)

        state = replace(self, packages=packages)
        if recorded.rows_per_person_of_small_class and recorded.changes == self.changes:
            # The state holds for every model since the last change, even if a script evaluates other rows each time.
            rows_per_person = max(recorded.rows_per_person, self.rows_per_person)
            return replace(state, rows_per_person=rows_per_person, has_enough_persons=False)
        return state

    def find_error(self, study: Study) -> str:
        """Return why a site must not report this state in a study; otherwise an empty string."""
        if self.rows and not study.rounds.uses_unseen_rows:
            return "rows is reported only in a study with rounds.rows"
        if self.total_rows and not study.shares_total_rows:
            return "total_rows is reported only in a study with rounds.rows and privacy.site_metrics"
        if self.privacy_unit != "row" and study.privacy.epsilon is None:
            return "privacy_unit is reported only in a study with privacy.epsilon"
        if not _package_names(study).issuperset(self.packages):
            return "packages names only those of task.requirements"
        return ""

    def has_validation_set_of(self, other: "DataState") -> bool:
        """Return whether the site validates on the same rows in both states."""
        return self.validation_changes == other.validation_changes and self.lacks_validation == other.lacks_validation


def _package_names(study: Study) -> set[str]:
    return {requirement.name for requirement in recorded_requirements(study.task)}


class DataReport(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The body of ``PUT /v1/work/NUMBER/data``. Only ``state`` may leave the site.

    Attributes:
        added, removed: the rows that appeared and vanished in the latest change. An edited row counts in both.
        statistics: the changed table's encoded column statistics, as in a statistics round; empty if it has none.
        value_counts: the counts in the training rows; empty unless the study has trees.
        findings: the sentences in which an analysis says how this site differs from the totals.
        needs_restart: whether the study's script or Flower app was started before the change.
        warnings: sentences on the rows that a change keeps from validating, and on code that may use old rows.
        rows_per_person: the most rows that one person has in the shared metrics; 0 if none is known to have several.
        has_small_class: whether a class has too few persons for metrics by the site's name, whatever its rows.
    """

    state: DataState = DataState()
    added: SampleCount = 0
    removed: SampleCount = 0
    statistics: bytes = b""
    value_counts: ValueCounts = {}
    findings: list[str] = []
    needs_restart: bool = False
    warnings: list[str] = []
    rows_per_person: SampleCount = 0
    has_small_class: bool = False
