"""What the rounds of a study compute. The replicated state depends on these values, so they must never change.

The rules that a release may change are in ``appliance.task_types``.
"""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class StudyKind:
    """The properties of a study's rounds. The defaults describe rounds that aggregate the sites' weights.

    Attributes:
        has_model: whether its versions are models, with metrics, a best version, rollback and stopping criteria.
            Otherwise they are transcripts of exact totals: each sum answers a ``Question``, and the last one ends the
            study with a result.
        sums_histograms: whether an update has histograms of gradients, from which trees grow, instead of weights.
        untrained_rounds: the number of training rounds before a new model predicts anything.
        min_rollback_gain: the relative gain over the untrained model that the best model needs, before losing that
            gain causes a rollback.
        needs_all_sites: whether every sum needs the same sites, and all of them. Otherwise a quorum closes a round.
        name: the noun for this kind of study, in messages.
        verb: what the study does, in messages.
        version_noun: what a round commits, in messages.
    """

    has_model: bool = True
    sums_histograms: bool = False
    untrained_rounds: int = 0
    min_rollback_gain: float = 0.0
    needs_all_sites: bool = False
    name: str = "training"
    verb: str = "train"
    version_noun: str = "model"


TRAINING = StudyKind()
LDA_ROUNDS = 3
"""The number of rounds that compute a network's last layer (``appliance.aggregation.lda``), before any training."""
TRAINING_AFTER_LDA = StudyKind(untrained_rounds=LDA_ROUNDS - 1)
BOOSTING = StudyKind(
    sums_histograms=True,
    # Two rounds choose the bins, and one the first splits.
    untrained_rounds=3,
    # Untrained trees predict the mean. With a weak signal, ordinary overfitting is worse than that, but no fault.
    min_rollback_gain=0.1,
)
ANALYSIS = StudyKind(
    has_model=False,
    needs_all_sites=True,
    name="analysis",
    verb="run",
    version_noun="sum",
)
