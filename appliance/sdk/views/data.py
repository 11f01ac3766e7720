"""The sites' data in a study, and the comparison of validation sets."""

from collections.abc import Collection

from msgspec import Struct

from appliance.common.ids import NodeName, Version

ValidationSet = dict[str, str | None]
"""What decides a model's validation rows: for each aspect, such as "split", an opaque value, or None if unknown."""
DATA_FILES = "data files"
"""The aspect that also differs if an export has the same rows in another order or format."""
ROW_LIMIT_NOTE = (
    "The metrics may be biased: the study began before protocol 7, so any site with a declared identifier has left out "
    "rows of persons who have several. On protocol 7, a new study evaluates all rows."
)


class SiteDataView(Struct, frozen=True, kw_only=True):
    """What a site has reported about its data in a study.

    Attributes:
        changes: how often the data has changed during the study.
        rounds: the latest training rounds before which it changed.
        lacks_validation: whether the site trains without metrics.
        uses_fallback: whether the site split its rows without the study's group column.
        evaluated_rows: how many rows the site evaluated in a study without training; None unless it shared that.
        total_rows: how many rows the site had, including those that it could not evaluate; None unless it shared that.
        packages: the site's version of each package of ``task.requirements``, unless the study states exactly that
            version. It is empty for a package that is not installed.
    """

    changes: int = 0
    rounds: tuple[int, ...] = ()
    lacks_validation: bool = False
    uses_fallback: bool = False
    evaluated_rows: int | None = None
    total_rows: int | None = None
    packages: dict[str, str] = {}


class DataView(Struct, frozen=True, kw_only=True):
    """The sites' data in a study.

    Attributes:
        sites: the sites that had anything to report.
        notes: the sentences of ``StudyView.notes`` that concern the data.
        validation_changes: the latest versions that were the first to be evaluated on a changed validation set.
        known_from: the version from which ``validation_changes`` is complete; None if the sites don't report changes.
        validation_set: the validation set of the best model; empty without a best model.
        changed_at: a rollback to a lower version may make a site repeat a round on changed data.
        amended_at: for each revision that changed the code or the sites, its number by the first version that it
            evaluated. The pooled metrics before and from that version are not comparable.
        selection_warning: the note that selection has restarted, with the former best models; empty if it has not.
        trained_sites: the sites whose updates may be in the initial model or its ancestors; None if that is unknown,
            or if the study has no initial model.
        selecting_sites: the sites whose validation rows took part in selecting the initial model; None likewise.
        known_trained_sites, known_selecting_sites: the same for the studies that are on record, even if others aren't.
        begins_with_file: whether all studies are on record, back to a file that matched no model of the cluster.
        rows_per_person: no person has more rows in the metrics; 0 unless the calibration bins depend on that.
        limits_rows_per_person: whether a site with an ``id`` may evaluate only some of each person's rows.
    """

    sites: dict[NodeName, SiteDataView] = {}
    notes: list[str] = []
    validation_changes: tuple[Version, ...] = ()
    known_from: Version | None = None
    validation_set: ValidationSet = {}
    changed_at: Version = 0
    amended_at: dict[Version, int] = {}
    selection_warning: str = ""
    trained_sites: list[NodeName] | None = None
    selecting_sites: list[NodeName] | None = None
    rows_per_person: int = 0
    limits_rows_per_person: bool = False
    known_trained_sites: list[NodeName] = []
    known_selecting_sites: list[NodeName] = []
    begins_with_file: bool = False

    def comparable_revision(self, version: Version) -> int:
        """Return the first revision whose pooled metrics are comparable with those of ``version``."""
        return max((number for first, number in self.amended_at.items() if first <= version), default=1)

    def last_validation_change(self, version: Version) -> Version | None:
        """Return the first version that was evaluated on the same data as ``version``; None if that is unknown."""
        if self.known_from is None or version < self.known_from:
            return None
        return max((first for first in self.validation_changes if first <= version), default=0)


def compare_validation_sets(sets: Collection[ValidationSet]) -> str:
    """Return a sentence if validation sets differ or may differ, and "" if they are the same."""
    if len(sets) <= 1:
        return ""

    different = []
    unknown = []
    for aspect in next(iter(sets)):
        values = {validation_set.get(aspect) for validation_set in sets}
        if len(values - {None}) > 1:
            different.append(aspect)
        elif None in values:
            unknown.append(aspect)

    if different == [DATA_FILES]:
        return f"The validation sets may differ ({DATA_FILES}), so the metrics may not be comparable."
    if different:
        return f"The validation sets differ ({', '.join(different)}), so the metrics are not comparable."
    if unknown:
        return f"It is unknown whether the validation sets differ ({', '.join(unknown)})."
    return ""
