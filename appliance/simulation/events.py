"""What happened in a simulated run, besides its metrics."""

from dataclasses import dataclass, field

from appliance.common.ids import NodeName


@dataclass(slots=True)
class Events:
    """What the rules of a study did in one run.

    Attributes:
        rollbacks: a message for each rollback or invalid sum, with its round and reason.
        limited: for each site whose update exceeded the norm limit, the rounds in which it did.
        large: for each site whose norm was far above the others' without a limit, the rounds in which it was.
        stepless: for each site whose training took no step, the rounds from which it was therefore absent.
        stepless_causes: for each such site, the latest cause with its remedy.
        rejected: for each site whose sealed update was rejected, the latest reason.
        outliers: for each site whose shared metrics stood apart, the latest evidence.
        shares: by site, how its shares of values differ from the other sites' shares.
        inverted: for each site at which the last two rounds found an AUROC below chance, the latest AUROC.
        epsilon: the largest epsilon that a site has reported.
        unaccounted: for each site that leaves the privacy guarantee unknown, the epsilon that it reported, or 0.
        removed_samples: by site, the number of validation samples left out because they trained the initial model.
        row_notes: with ``rounds.rows``, which rows each site has evaluated.
        withholding: the sites that have kept all of their latest metrics out of the shared ones.
        notices: the notices of each site's program.
        metric_names: the metrics that programs have reported by name. A loss that is not among them is a substitute.
        may_overlap: whether some site can't tell which of its validation samples trained the initial model.
        pause: the round and the reason if the study was paused, which ends the run; otherwise empty.
        best_round: the round that produced the best model, if ``rounds.patience`` ended the run.
    """

    rollbacks: list[str] = field(default_factory=list)
    limited: dict[NodeName, list[int]] = field(default_factory=dict)
    large: dict[NodeName, list[int]] = field(default_factory=dict)
    stepless: dict[NodeName, list[int]] = field(default_factory=dict)
    stepless_causes: dict[NodeName, str] = field(default_factory=dict)
    rejected: dict[NodeName, str] = field(default_factory=dict)
    outliers: dict[NodeName, str] = field(default_factory=dict)
    unaccounted: dict[NodeName, float] = field(default_factory=dict)
    removed_samples: dict[NodeName, int] = field(default_factory=dict)
    row_notes: dict[NodeName, list[str]] = field(default_factory=dict)
    withholding: set[NodeName] = field(default_factory=set)
    notices: dict[NodeName, list[str]] = field(default_factory=dict)
    metric_names: list[str] = field(default_factory=list)
    epsilon: float = 0.0
    may_overlap: bool = False
    pause: str = ""
    best_round: int | None = None
    shares: dict[NodeName, list[str]] = field(default_factory=dict)
    inverted: dict[NodeName, float] = field(default_factory=dict)
