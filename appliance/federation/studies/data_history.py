"""The replicated record of what a study's sites have reported about their data. Its size is bounded."""

from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from appliance.common.ids import NodeName, Round, Version
from appliance.protocol.data_reports import DataState

RETAINED_SITE_CHANGES = 5
RETAINED_VALIDATION_CHANGES = 100
MAX_REPORTS_PER_ROUND = 5
"""A site needs one report in a round of a study, and another only if its data changes again before the round ends."""
MAX_FREQUENT_RESTARTS = 10
"""A study without ``rounds.last`` ends once selection has restarted this often in a row within its patience."""


class SiteData(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A site's latest report, and the latest training rounds before which its data changed.

    Attributes:
        reported_in, reports: ``Studies.first_report_round`` at the latest report, and the site's reports since then.
    """

    state: DataState = DataState()
    rounds: tuple[int, ...] = ()
    reported_in: Round = 0
    reports: int = 0


class DataHistory(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The reports of a study's sites. Immutable: each change returns a copy.

    Attributes:
        sites: the sites that had anything to report.
        changed_at: the base version of the latest round in which a site reported a change; 0 if none has.
        validation_changes: the latest versions that were the first to be evaluated on a changed validation set.
        restarted_at: the number of trained rounds at the latest restart of model selection.
        frequent_restarts: the number of consecutive restarts that were at most ``rounds.patience`` rounds apart.
        is_incomplete: whether the study began before protocol 4, when sites could not report.
        evaluates_all_rows: whether no site has limited a person's rows in a classifier's metrics, as before protocol 7.
        rows_per_person: the largest ``DataState.rows_per_person`` so far, which holds for every model's metrics.
    """

    sites: dict[NodeName, SiteData] = {}
    changed_at: Version = 0
    validation_changes: tuple[Version, ...] = ()
    restarted_at: int = 0
    frequent_restarts: int = 0
    is_incomplete: bool = False
    evaluates_all_rows: bool = False
    rows_per_person: int = 0

    def state_of(self, site: NodeName) -> DataState:
        return self.sites.get(site, SiteData()).state

    def rows_per_person_of_small_class(self, sites: Iterable[NodeName], version: Version) -> int:
        """Return the largest ``DataState.rows_per_person_of_small_class`` that these sites may have had for a model."""
        bounds = []
        for site in sites:
            state = self.state_of(site)
            if state.changes and version < self.changed_at:  # the model may have been evaluated on the earlier data
                bounds.append(self.rows_per_person)
            else:
                bounds.append(state.rows_per_person_of_small_class)
        return max(bounds, default=0)

    def count_reports(self, site: NodeName, round_: Round) -> int:
        record = self.sites.get(site, SiteData())
        return record.reports if record.reported_in == round_ else 0

    def with_report(
        self, site: NodeName, state: DataState, *, base: Version, round_: Round, study_round: int
    ) -> "DataHistory":
        previous = self.sites.get(site, SiteData())
        rounds = previous.rounds
        changed_at = self.changed_at
        if state.changes != previous.state.changes:
            rounds = tuple(sorted({*rounds, study_round}))
            changed_at = base

        reports = self.count_reports(site, round_) + 1
        record = SiteData(state=state, rounds=rounds[-RETAINED_SITE_CHANGES:], reported_in=round_, reports=reports)
        rows_per_person = max(self.rows_per_person, state.rows_per_person)
        return replace(self, sites={**self.sites, site: record}, changed_at=changed_at, rows_per_person=rows_per_person)

    def with_validation_change(self, version: Version) -> "DataHistory":
        if version in self.validation_changes:
            return self
        versions = (*self.validation_changes, version)
        return replace(self, validation_changes=versions[-RETAINED_VALIDATION_CHANGES:])

    def with_restart(self, trained_rounds: int, patience: int) -> "DataHistory":
        """Record a restart of model selection."""
        is_frequent = trained_rounds - self.restarted_at <= patience
        count = self.frequent_restarts + 1 if is_frequent else 1
        return replace(self, restarted_at=trained_rounds, frequent_restarts=count)
