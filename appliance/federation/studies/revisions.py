"""The replicated record of a study's revisions, and of the amendment on which its sites are deciding."""

from msgspec import Struct

from appliance.common.ids import Digest, NodeName, Round, Version
from appliance.federation.studies.site_metrics import SiteHistory
from appliance.protocol.approval_terms import ApprovalTerms
from appliance.protocol.model_metadata import WallTime
from appliance.protocol.study import InitialModel, Study


class Amendment(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Proposed settings for a study, which have no effect until its sites have decided.

    Attributes:
        by, at: the site that proposed it, and the leader's wall time at that moment.
        sites: the sites whose decisions it waits for, sorted.
        approvals: the sites that have approved it (True) or refused it (False).
        notes: the operators' comments on their decisions.
    """

    study: Study
    initial: InitialModel
    by: NodeName
    at: WallTime
    sites: tuple[NodeName, ...]
    approvals: dict[NodeName, bool]
    notes: dict[NodeName, str] = {}

    @property
    def undecided(self) -> tuple[NodeName, ...]:
        return tuple(site for site in self.sites if site not in self.approvals)

    @property
    def approvers(self) -> frozenset[NodeName]:
        """The study's sites that have approved the amendment."""
        return frozenset(site for site, approves in self.approvals.items() if approves and self.study.includes(site))


class Revision(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a study during a part of its run.

    Attributes:
        by, at: the site that started the study, proposed the amendment or withdrew one, and the leader's wall time.
        first_round: the lowest round, counted across all studies, that an entry with these settings can have.
        base_version: the study's latest version when the settings took effect.
        trained_rounds: the study's number of training rounds before that.
        retained: the digests of that version, and of the best model at that time.
        evaluated_base: the digest of ``base_version``, if the sites had sent their final evaluation of it.
        approvals: the decisions with which a withdrawal would return to these settings. They include later refusals.
        is_withdrawal: whether these are earlier settings, to which the study has returned.
        outdates_metrics: whether the earlier pooled metrics are of other code or of other sites.
    """

    study: Study
    initial: InitialModel
    by: NodeName
    at: WallTime
    first_round: Round = 0
    base_version: Version = 0
    trained_rounds: int = 0
    retained: tuple[Digest, ...] = ()
    evaluated_base: Digest | None = None
    approvals: dict[NodeName, bool] = {}
    is_withdrawal: bool = False
    outdates_metrics: bool = False


class Undo(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the latest amendment has replaced. A withdrawal restores it, unless the study has advanced since.

    Attributes:
        finish_reason: why the study had finished; None if it had not.
        has_outdated_metrics: ``BestModelTracker.is_outdated``.
        references: the sites' metrics of the best and the untrained model, without their reports.
        cohort: the sites of the final evaluation, if the amendment has released them.
    """

    finish_reason: str | None
    has_outdated_metrics: bool
    references: SiteHistory
    terms: dict[NodeName, ApprovalTerms]
    cohort: tuple[NodeName, ...] = ()


class Amendments(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A study's amendments. Immutable.

    Attributes:
        revisions: all revisions, oldest first, including the current one. Empty unless an amendment has taken effect.
    """

    pending: Amendment | None = None
    revisions: tuple[Revision, ...] = ()
    undo: Undo | None = None


NO_AMENDMENTS = Amendments()
"""msgspec omits a default only if it is this very object, and all nodes must encode equal states alike."""
