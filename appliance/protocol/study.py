"""The definition of a study (one federated training job), and its validation."""

import hashlib
import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Annotated, TypeVar

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from appliance.common.absence_reasons import format_names
from appliance.common.ids import Digest, NodeName, StudyName
from appliance.protocol.metrics import BUILTIN_METRICS, REGRESSION_METRICS
from appliance.protocol.model_metadata import ClassCount, MetricNames
from appliance.protocol.settings import (
    MIN_UPDATES,
    Aggregation,
    Delivery,
    Privacy,
    Rounds,
    Section,
    TaskSettings,
    Training,
)
from appliance.protocol.stored_texts import display_text
from appliance.protocol.strategies import STRATEGIES
from appliance.protocol.study_kinds.kind import TRUSTED_SITES_HINT, StudyKind
from appliance.protocol.study_kinds.registry import DEFAULT_KIND, NAMED_KINDS

STUDY_REF_PREFIX = "study:"
"""Prefix of ``Study.initial`` when it refers to another study instead of a file."""
MAX_STUDY_BYTES = 16 * 1024
"""The size limit of an encoded study, which is stored in the consensus log and sent to each new member."""
MAX_STUDIES = 1000
MAX_OPTIONS_DEPTH = 8
"""The nesting limit for tables and lists in ``task.options``."""

T = TypeVar("T")


class Study(Section, frozen=True):
    """The content of a study file: all settings that must be the same at every site.

    Attributes:
        initial: the initial model: a safetensors file, or ``study:NAME`` for the best model of another study. None
            starts from a newly initialized network.
        trial: whether the study only tests a new cluster, and is paused when another study begins to train.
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

    @property
    def digest(self) -> Digest:
        """The digest that a site approves: it covers every setting of the study."""
        return "sha256:" + hashlib.sha256(msgspec.json.encode(self, order="sorted")).hexdigest()

    @property
    def kind(self) -> StudyKind:
        """The properties of the study's kind."""
        return DEFAULT_KIND if self.task.kind is UNSET else NAMED_KINDS[self.task.kind]

    @property
    def is_evaluation_only(self) -> bool:
        """Whether the sites only evaluate an existing model, without training."""
        return self.rounds.last == 0

    @property
    def interval_s(self) -> float:
        """The minimum time between the starts of two rounds. The default applies only to a study with a model."""
        interval_s = self.rounds.interval_s
        return interval_s if self.kind.has_model or interval_s != Rounds().interval_s else 0.0

    def includes(self, site: NodeName) -> bool:
        """Return whether ``privacy.sites`` lets a site take part."""
        return self.privacy.sites is UNSET or site in self.privacy.sites

    @property
    def is_trial(self) -> bool:
        return self.trial is True

    @property
    def is_endless(self) -> bool:
        """Whether the study trains until an operator stops it."""
        return self.rounds.last is None and self.rounds.patience is None and self.kind.has_model

    @property
    def validation_sites(self) -> tuple[NodeName, ...]:
        """The sites that evaluate each model, but never train."""
        return self.rounds.validation_only or ()

    def trains_at(self, site: NodeName) -> bool:
        return site not in self.validation_sites

    def training_sites(self, sites: Iterable[NodeName]) -> frozenset[NodeName]:
        """Return ``sites`` without the validation-only ones."""
        return frozenset(sites).difference(self.validation_sites)

    def of_training_sites(self, by_site: Mapping[NodeName, T]) -> dict[NodeName, T]:
        """Return a mapping without the entries of validation-only sites."""
        return {site: value for site, value in by_site.items() if self.trains_at(site)}

    def updates_needed(self, members: int) -> int:
        """Return the number of training sites that a round needs: ``rounds.quorum``, or a majority of ``members``.

        It is never below the minimum for the strategy and for privacy, even after members are removed.

        Args:
            members: the number of members, without the validation-only ones.
        """
        if self.kind.needs_all_sites:
            return self.privacy.min_updates  # all of its sites must take part: see ``RoundPlan.required_cohort``
        return max(self.rounds.quorum or members // 2 + 1, self.aggregation.min_updates, self.privacy.min_updates)


class InitialModel(Struct, frozen=True, forbid_unknown_fields=True):
    """Metadata of a study's initial model, which the site that starts the study creates.

    Attributes:
        task: the task's fingerprint.
        classes: the number of classes; 0 if the task is not classification.
        columns: the number of columns in the statistics round (``appliance.aggregation.column_statistics``).
        model_bytes: the size of the study's serialized models.
        metrics: the names of the task's custom metrics.
        multi_label: true, and otherwise unset, if a sample may belong to any number of the classes.
        source: with ``initial = "study:NAME"``, the model of that study from which it was made. From protocol 3.
    """

    digest: Digest
    task: Annotated[str, Meta(max_length=300)] = ""
    classes: ClassCount = 0
    columns: Annotated[int, Meta(ge=0, le=100_000)] = 0
    model_bytes: Annotated[int, Meta(ge=0, lt=2**50)] = 0
    metrics: MetricNames = ()
    multi_label: bool | UnsetType = UNSET
    source: Digest | UnsetType = UNSET

    @property
    def is_multi_label(self) -> bool:
        return self.multi_label is True


def supports_secure_aggregation(study: Study, members: int) -> bool:
    """Return whether the study could use secure aggregation in a cluster of this size."""
    privacy = msgspec.structs.replace(study.privacy, exchange="sum")
    secagg_study = msgspec.structs.replace(study, privacy=privacy, delivery=Delivery())
    return members >= MIN_UPDATES and not find_study_error(secagg_study, members)


def find_study_error(study: Study, members: int | None = None) -> str:
    """Return the first semantic error in a study's settings; empty if it is valid. ``members`` is the cluster size."""
    return display_text(next(_study_errors(study, members), ""))


def stored_study_error(study: Study) -> str:
    """Like ``find_study_error``, but return the message in the legacy wording that the replicated state stores."""
    return next(_study_errors(study, None), "")


def _study_errors(study: Study, members: int | None) -> Iterator[str]:
    # The messages that do not depend on ``members``, here and in the helpers below, must stay byte for byte. If an
    # invalid study is committed, its error becomes replicated state, whose hash nodes of different releases compare.
    rounds, aggregation, privacy = study.rounds, study.aggregation, study.privacy
    min_updates = aggregation.min_updates
    yield from study.kind.find_errors(study)
    if study.validation_sites:
        yield from _validation_site_errors(study)
    if members is not None:
        yield from _cluster_size_errors(study, members)
    if study.is_evaluation_only and study.initial is None:
        yield (
            "initial: is missing; with rounds.last = 0 the sites only judge a finished model: name its safetensors "
            'file, or another study, such as "study:NAME"'
        )
    if privacy.exchange == "sum":
        yield from _secagg_errors(study, members)
    elif privacy.shares_site_metrics:
        yield 'privacy.site_metrics: needs privacy.exchange = "sum", because sealed updates are anonymous'
    if privacy.epsilon is not None:
        yield from _privacy_budget_errors(rounds)
    yield from _metric_errors(rounds)
    for key in aggregation.unused_keys:
        yield f"aggregation.{key}: has no effect on {aggregation.strategy}: remove it, or change the strategy"
    if rounds.quorum is not None and rounds.quorum < min_updates:
        yield (
            f"rounds.quorum: is {rounds.quorum}, and {aggregation.strategy} needs {min_updates} updates to bear "
            f"aggregation.attackers ({aggregation.attackers})"
        )
    if not _is_portable(study.task.options, MAX_OPTIONS_DEPTH):
        yield (
            "task.options: must hold texts, numbers, true, false, and lists and tables of them, "
            f"{MAX_OPTIONS_DEPTH} in one "
            "another at most; a date is a text in quotes"
        )
    elif len(msgspec.msgpack.encode(study)) > MAX_STUDY_BYTES:
        yield f"is longer than {MAX_STUDY_BYTES // 1024} KiB: every member keeps it in its log; shorten task.options"


def _cluster_size_errors(study: Study, members: int) -> Iterator[str]:
    trainers = members - len(study.validation_sites)
    if trainers < 1 <= members:
        yield f"rounds.validation_only: leaves none of the {members} members to train; remove a site from it"
    if (needed := study.updates_needed(trainers)) > trainers:
        key, hint = "rounds.quorum", ""
        if study.aggregation.min_updates > trainers:
            key = "aggregation.strategy"
        elif study.privacy.min_updates > trainers:
            key, hint = "privacy", TRUSTED_SITES_HINT
        suffix = " outside rounds.validation_only" if study.validation_sites else ""
        yield f"{key}: a round needs {needed} updates, and the cluster has only {trainers} members{suffix}{hint}"


def _validation_site_errors(study: Study) -> Iterator[str]:
    if len(set(study.validation_sites)) < len(study.validation_sites):
        yield "rounds.validation_only: names a site twice"
    if study.is_evaluation_only:
        yield "rounds.validation_only: has no effect with rounds.last = 0, where no site trains; remove this key"
    if study.privacy.exchange != "sum":
        yield (
            'rounds.validation_only: needs privacy.exchange = "sum": sealed updates are anonymous, so the leader '
            "can't tell which sites have trained"
        )


def find_name_error(name: StudyName, started_by: Mapping[StudyName, NodeName]) -> str:
    """Return why no study with this name can be added to these; otherwise an empty string."""
    # The replicated state stores these texts, so they must stay byte for byte.
    if name in started_by:
        by = started_by[name]
        return f"there is a study {name} already, started at {by}; give this one another name, or delete that one"
    if len(started_by) >= MAX_STUDIES:
        return f"there are {MAX_STUDIES} studies; delete one that nobody needs: p2pfl-node study delete NAME"
    return ""


def find_unknown_site_error(study: Study, members: Collection[NodeName]) -> str:
    """Return the error if the study names a site that is not a member; otherwise an empty string."""
    key = "privacy.sites" if study.privacy.sites else "rounds.validation_only"
    unknown = set(study.privacy.sites or study.validation_sites).difference(members)
    if not unknown:
        return ""
    verb = "is not a member" if len(unknown) == 1 else "are not members"
    return f"{key}: {format_names(unknown)} {verb}; the members are {format_names(members)}"


def _secagg_errors(study: Study, members: int | None) -> Iterator[str]:
    strategy, privacy = study.aggregation.strategy, study.privacy
    if study.aggregation.spec.is_robust:
        # A later strategy must not change the stored message.
        *others, last = (name for name, spec in STRATEGIES.items() if not spec.is_robust and spec.protocol == 1)
        yield (
            f"aggregation.strategy: {strategy} compares single updates, and with privacy.exchange = "
            f'"sum" nobody sees any; take {", ".join(others)} or {last}'
        )
    if study.delivery != Delivery():
        yield 'delivery: has no effect with privacy.exchange = "sum"; remove this section'
    if members is not None and (needed := privacy.threshold(members)) > members:
        yield (
            f"privacy.colluding: unmasking a sum needs {needed} members, and the cluster has only {members}; "
            "lower privacy.colluding"
        )


def _metric_errors(rounds: Rounds) -> Iterator[str]:
    if rounds.watch in BUILTIN_METRICS and rounds.better:
        yield f"rounds.better: has no effect on {rounds.watch}; remove this key"
    known_metrics = {**BUILTIN_METRICS, **REGRESSION_METRICS}
    if rounds.watch not in known_metrics and not rounds.better:
        yield (
            f"rounds.watch: {rounds.watch} is not one of {', '.join(known_metrics)}; "
            "if it is the task's own metric, say which "
            'way is better: rounds.better = "higher" or "lower"'
        )


def _privacy_budget_errors(rounds: Rounds) -> Iterator[str]:
    if rounds.last is None:
        yield "rounds.last: is missing; with privacy.epsilon the noise follows from the number of rounds"
    if rounds.watch not in ("accuracy", "loss"):
        yield "rounds.watch: with privacy.epsilon the sites tell only accuracy and loss; choose one of them"


def _is_portable(value: object, depth: int) -> bool:
    """Return whether a value survives every encoding used between the sites unchanged, and is not nested too deeply."""
    if isinstance(value, dict | list):
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return depth > 0 and all(_is_portable(item, depth - 1) for item in items)
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, str) or (isinstance(value, int) and -(2**63) <= value < 2**63)
