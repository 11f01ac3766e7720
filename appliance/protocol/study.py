"""The definition of a study (one federated training job), and the metadata of its initial model."""

import functools
import hashlib
from collections.abc import Iterable, Mapping
from typing import Annotated, TypeVar

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from appliance.common.ids import Digest, NodeName, StudyName
from appliance.protocol.model_metadata import ClassCount, MetricNames
from appliance.protocol.settings import Aggregation, Delivery, Privacy, Rounds, Section, TaskSettings, Training
from appliance.protocol.study_kind import ANALYSIS, BOOSTING, LDA_ROUNDS, TRAINING, TRAINING_AFTER_LDA, StudyKind
from appliance.protocol.tree_settings import Directions, TreeSettings, feature_directions

STUDY_REF_PREFIX = "study:"
"""Prefix of ``Study.initial`` when it refers to another study instead of a file."""
T = TypeVar("T")

_MAX_DECODED_DEPTH = 100
"""Deeper ``task.options`` fail to decode on every member. The decoder's own limit depends on the version of Python."""
TRIAL_GRACE_S = 5.0
"""The ``rounds.grace_s`` that a new cluster's trial study is written with, so that it soon recovers from a crash."""


class Amends(Section, frozen=True):
    """The place of an amendment in its study. Its digest covers this, so an approval names the run that it continues.

    Attributes:
        revision: the number of the revision. The study as it was started is revision 1.
        first, previous: the digests of the study as it was started, and of the revision that this one replaces.
        reset: the objects of a script's ``keep`` that start over, instead of continuing from their kept state.
    """

    revision: Annotated[int, Meta(ge=2, le=1000)]
    first: Digest
    previous: Digest
    reset: Annotated[tuple[Annotated[str, Meta(min_length=1, max_length=100)], ...], Meta(max_length=100)] = ()


class Study(Section, frozen=True, dict=True):
    """The content of a study file: all settings that must be the same at every site.

    Attributes:
        initial: the initial model: a safetensors file, or ``study:NAME`` for the best model of another study. None
            starts from a newly initialized network.
        trial: whether the study only tests a new cluster, and is paused when another study begins to train.
        amends: set by ``study amend``. Such settings continue a study, and can't start one.
    """

    name: StudyName
    description: Annotated[str, Meta(max_length=1000)] = ""
    initial: Annotated[str, Meta(min_length=1, max_length=1000)] | None = None
    task: TaskSettings = TaskSettings()
    training: Training = Training()
    rounds: Rounds = Rounds()
    aggregation: Aggregation = Aggregation()
    delivery: Delivery = Delivery()
    privacy: Privacy = Privacy()
    trial: bool | UnsetType = UNSET
    amends: Amends | UnsetType = UNSET

    def __post_init__(self) -> None:
        if _is_nested_deeper(self.task.options, _MAX_DECODED_DEPTH):
            raise ValueError("task.options: must hold arrays and tables that are nested less deeply")

    @functools.cached_property
    def digest(self) -> Digest:
        """The digest that a site approves: it covers every setting of the study."""
        encoded = msgspec.json.encode(self, order="sorted")
        return "sha256:" + hashlib.sha256(encoded).hexdigest()

    @property
    def first_digest(self) -> Digest:
        """The digest of the study as it was started. It identifies what all revisions share, such as kept state."""
        return self.amends.first if self.amends else self.digest

    @property
    def amendment_digest(self) -> Digest | UnsetType:
        """What tells this revision's work from that of the study's others. The first revision needs nothing."""
        return self.digest if self.amends else UNSET

    @property
    def revision(self) -> int:
        return self.amends.revision if self.amends else 1

    @property
    def kind(self) -> StudyKind:
        """The properties of the study's rounds."""
        if self.task.kind == "analysis":
            return ANALYSIS
        # A round reads the kind hundreds of times, so the cheap test comes first.
        if "last_layer" in self.task.options and self.computes_last_layer:
            return TRAINING_AFTER_LDA
        return BOOSTING if self.task.has_trees else TRAINING

    @property
    def is_summing(self) -> bool:
        """Whether these are the derived settings of a script's sums (``SummingStudy``)."""
        return False

    @property
    def as_approved(self) -> "Study":
        """The settings that the digest covers, which are the ones to store, send and show."""
        return self

    @property
    def computes_last_layer(self) -> bool:
        """Whether the first rounds compute the last layer from summed statistics. An initial model keeps its own."""
        return self.task.has_lda_layer and self.initial is None

    @property
    def trains_weights(self) -> bool:
        """Whether the updates of the last training round, if any, are weights."""
        return self.sums_weights(self.rounds.last or LDA_ROUNDS + 1)

    @property
    def has_norm_limit(self) -> bool:
        """Whether the study asks for a norm limit, and has the settings under which one can act."""
        if not self.aggregation.norm_limit or not self.aggregation.attackers:
            return False
        return self.privacy.shares_site_metrics and self.trains_weights

    def sums_weights(self, study_round: int) -> bool:
        """Return whether the updates of a training round are weights, rather than sums."""
        if self.computes_last_layer:
            return study_round > LDA_ROUNDS
        return not self.kind.sums_histograms

    @property
    def min_rollback_gain(self) -> float:
        """See ``StudyKind.min_rollback_gain``. The models of a warm-up are barely trained, as the first trees are."""
        if self.training.warmup_rounds:
            return BOOSTING.min_rollback_gain
        return self.kind.min_rollback_gain

    @property
    def has_private_trees(self) -> bool:
        """Whether the study has trees with differential privacy, of which each splits one feature at random."""
        return self.task.has_trees and self.privacy.epsilon is not None

    @property
    def is_private_script(self) -> bool:
        """Whether a script trains with this package's DP-SGD, is charged to the ledger, and shares no metrics."""
        return self.privacy.mechanism == "dp-sgd"

    @property
    def tree_settings(self) -> TreeSettings:
        """The table ``task.options.trees``. Raises ``msgspec.ValidationError`` only if the study can't be started."""
        return msgspec.convert(self.task.options.get("trees", {}), TreeSettings)

    @property
    def monotone_directions(self) -> Directions:
        """The constraints of ``tree_settings``, by feature index."""
        numbers = self.task.options.get("numbers")
        if not isinstance(numbers, list | tuple):  # another member's study can have any options
            return {}
        return feature_directions(self.tree_settings.monotone or {}, numbers)

    @property
    def is_evaluation_only(self) -> bool:
        """Whether the sites only evaluate an existing model, without training."""
        return self.rounds.last == 0

    @property
    def shares_total_rows(self) -> bool:
        """Whether each site tells the members how many rows it has, including the rows that it does not evaluate."""
        return self.rounds.uses_unseen_rows and self.privacy.shares_site_metrics and self.privacy.epsilon is None

    @property
    def can_lower_validation_minimum(self) -> bool:
        """Whether the study may have ``privacy.min_validation_samples``."""
        return self.kind is TRAINING and not self.task.is_built_in and self.privacy.epsilon is None

    @property
    def validation_minimum_hint(self) -> str:
        """The end of a message about too few validation samples; empty if the study can't lower their minimum."""
        return " (privacy.min_validation_samples sets the minimum)" if self.can_lower_validation_minimum else ""

    @property
    def interval_s(self) -> float:
        """The minimum time between the starts of two rounds. In an analysis, the default interval counts as 0."""
        if not self.kind.has_model and self.rounds.interval_s == Rounds().interval_s:
            return 0.0
        return self.rounds.interval_s

    def includes(self, site: NodeName) -> bool:
        """Return whether ``privacy.sites`` lets a site take part."""
        return self.privacy.sites is UNSET or site in self.privacy.sites

    @property
    def is_trial(self) -> bool:
        return self.trial is True

    @property
    def is_endless(self) -> bool:
        """Whether the study trains until an operator stops it."""
        if self.rounds.last is not None or self.rounds.patience is not None:
            return False
        return self.kind.has_model

    @property
    def validation_sites(self) -> tuple[NodeName, ...]:
        """The sites that evaluate each model, but never train."""
        return self.rounds.validation_only or ()

    def evaluates_cohort_of(self, parent: "Study") -> bool:
        """Return whether this study evaluates unseen rows, which it selects and labels as a training study did."""
        if not self.rounds.uses_unseen_rows or parent.is_evaluation_only:
            return False
        return all(self.task.options.get(key) == parent.task.options.get(key) for key in ("where", "derived", "expect"))

    def trains_at(self, site: NodeName) -> bool:
        return site not in self.validation_sites

    def training_sites(self, sites: Iterable[NodeName]) -> frozenset[NodeName]:
        """Return ``sites`` without the validation-only ones."""
        return frozenset(sites).difference(self.validation_sites)

    def of_training_sites(self, by_site: Mapping[NodeName, T]) -> dict[NodeName, T]:
        """Return a mapping without the entries of validation-only sites."""
        return {site: value for site, value in by_site.items() if self.trains_at(site)}

    def updates_needed(self, members: int, *, is_variant: bool = False) -> int:
        """Return the number of training sites that a round needs: ``rounds.quorum``, or a majority of ``members``.

        It is never below the minimum for the strategy and for privacy.

        Args:
            members: the number of the study's sites, without the validation-only ones.
            is_variant: whether the study runs as a variant. A sum that lacks a site of the original would reveal that
                site's update, so a variant needs all of them.
        """
        if self.kind.needs_all_sites:
            return self.privacy.min_updates  # all of its sites must take part: see ``RoundPlan.required_cohort``

        majority = members // 2 + 1
        quorum = self.rounds.quorum or majority
        if is_variant:
            quorum = max(quorum, members)
        return max(quorum, self.aggregation.min_updates, self.privacy.min_updates)


class RecordedSums(Struct, frozen=True, forbid_unknown_fields=True):
    """The totals of a script's calls of ``federated_sum``: their transcript's digest, their sites and their number."""

    digest: Digest
    sites: Annotated[tuple[NodeName, ...], Meta(max_length=1000)]
    count: Annotated[int, Meta(ge=0, le=1000)]


class InitialModel(Struct, frozen=True, forbid_unknown_fields=True):
    """Metadata of a study's initial model, which the site that starts the study creates.

    Attributes:
        task: the task's fingerprint.
        classes: the number of classes; 0 if the task is not classification.
        columns: the number of columns in the statistics round (``appliance.aggregation.column_statistics``).
        model_bytes: the size of the study's serialized models.
        metrics: the names of the task's custom metrics.
        multi_label: true, and otherwise unset, if a sample may belong to any number of the classes.
        source: the digest of the committed model from which the initial model was made, if ``Study.initial`` names a
            study or an export. From protocol 3.
        has_roles: true, and otherwise unset, if the model describes which of its tensors are statistics.
        bundle: the digest of the archive with the study's code. Each reader verifies its files against ``task.bundle``.
        has_own_loop: whether a restart between rounds may lose state: a plug-in overrides ``Task.fit`` (from protocol
            4), or a bundled program has not declared that it keeps its state (from protocol 8). Otherwise unset.
        has_column_counts: true, and otherwise unset, if the statistics round adds up noisy counts instead of sums
            (``appliance.aggregation.column_counts``). From protocol 4.
        sums: the totals that the script gets. A study with ``task.sums`` that starts without them sums first, and its
            ``digest`` is that of an empty transcript until ``BeginTraining``. From protocol 8.
        base: for such a study, the digest of the model that ``Study.initial`` names.
    """

    digest: Digest
    task: Annotated[str, Meta(max_length=300)] = ""
    classes: ClassCount = 0
    columns: Annotated[int, Meta(ge=0, le=100_000)] = 0
    model_bytes: Annotated[int, Meta(ge=0, lt=2**50)] = 0
    metrics: MetricNames = ()
    multi_label: bool | UnsetType = UNSET
    source: Digest | UnsetType = UNSET
    has_roles: bool | UnsetType = UNSET
    bundle: Digest | UnsetType = UNSET
    has_own_loop: bool | UnsetType = UNSET
    has_column_counts: bool | UnsetType = UNSET
    sums: RecordedSums | UnsetType = UNSET
    base: Digest | UnsetType = UNSET

    @property
    def is_multi_label(self) -> bool:
        return self.multi_label is True


def _is_nested_deeper(value: object, depth: int) -> bool:
    if isinstance(value, dict):
        value = [*value.keys(), *value.values()]
    if not isinstance(value, list | tuple):
        return False
    return depth == 0 or any(_is_nested_deeper(item, depth - 1) for item in value)
