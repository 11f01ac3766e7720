"""The errors for which the replicated state machine rejects a study.

They are a format: nodes of different releases must reach the same verdict in the same words. A new rule for an
existing key therefore belongs in ``appliance.config.task_types``.
"""

import math
from collections.abc import Collection, Iterator, Mapping

import msgspec
from msgspec import UNSET

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, StudyName
from appliance.protocol.metrics import BUILTIN_METRICS, REGRESSION_METRICS, display_metric_names
from appliance.protocol.settings import FLOWER_TASK, MIN_UPDATES, SCRIPT_TASK, Delivery, Rounds, Training
from appliance.protocol.stored_texts import display_text
from appliance.protocol.strategies import STRATEGIES
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.study_kind import BOOSTING
from appliance.protocol.transcript import Transcript
from appliance.protocol.versioning import COMPRESSED_SUM_VERSION, PROTOCOL_VERSION, STUDY_SITES_VERSION

MAX_STUDY_BYTES = 16 * 1024
"""The size limit of an encoded study, which is stored in the consensus log and sent to each new member."""
MAX_STUDIES = 1000
MAX_OPTIONS_DEPTH = 8
"""The nesting limit for tables and lists in ``task.options``."""
_TRUSTED_SITES_HINT = (
    ": with fewer, one site could derive another's update. If the sites trust each other, set "
    "privacy.trusted_sites = true"
)
_ANALYSIS_KEYS = {
    "rounds.deadline_s",
    "rounds.grace_s",
    "rounds.interval_s",
    "privacy.exchange",
    "privacy.trusted_sites",
    "privacy.colluding",
    "privacy.sites",
}
"""The keys outside ``task`` that affect an analysis."""


def supports_secure_aggregation(study: Study, members: int) -> bool:
    """Return whether the study could use secure aggregation in a cluster of this size."""
    privacy = msgspec.structs.replace(study.privacy, exchange="sum")
    secagg_study = msgspec.structs.replace(study, privacy=privacy, delivery=Delivery())
    return members >= MIN_UPDATES and not find_study_error(secagg_study, members)


def find_study_error(study: Study, members: int | None = None) -> str:
    """Return the first semantic error in a study's settings; empty if it is valid. ``members`` is the cluster size."""
    return display_text(next(_study_errors(study, members), ""))


def stored_study_error(study: Study, protocol: int) -> str:
    """Like ``find_study_error``, but return the message in the legacy wording that the replicated state stores."""
    if study.privacy.sites and study.kind.has_model and protocol < STUDY_SITES_VERSION:
        return 'privacy.sites: has an effect only with task.kind = "analysis"; remove this key'
    return next(_study_errors(study, None, protocol), "")


def _study_errors(study: Study, members: int | None, protocol: int = PROTOCOL_VERSION) -> Iterator[str]:
    # The messages that do not depend on ``members``, here and in the helpers below, must stay byte for byte. If an
    # invalid study is committed, its error becomes replicated state, whose hash nodes of different releases compare.
    rounds, aggregation, privacy = study.rounds, study.aggregation, study.privacy
    min_updates = aggregation.min_updates
    yield from _task_errors(study)
    if study.validation_sites:
        yield from _validation_site_errors(study)
    yield from _size_errors(study, members)
    if rounds.grace_period_s > rounds.deadline_s:
        yield "rounds.grace_s: exceeds rounds.deadline_s, after which a round waits for no site"
    if study.is_evaluation_only and study.initial is None:
        yield (
            "initial: is missing; with rounds.last = 0 the sites only judge a finished model: name its safetensors "
            'file, or another study, such as "study:NAME"'
        )
    if privacy.exchange == "sum":
        yield from _secagg_errors(study, members, protocol)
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


def _task_errors(study: Study) -> Iterator[str]:
    if study.kind.has_model:
        yield from _site_errors(study)
    else:
        yield from _analysis_errors(study)
    if study.task.has_trees:
        yield from _tree_errors(study)
    if study.task.bundle:
        yield from _bundle_errors(study)


def _site_errors(study: Study) -> Iterator[str]:
    sites = study.privacy.sites or ()
    if len(set(sites)) < len(sites):
        yield "privacy.sites: names a site twice"
    if not all(map(study.includes, study.validation_sites)):
        yield "rounds.validation_only: names a site that is not in privacy.sites"


def _analysis_errors(study: Study) -> Iterator[str]:
    privacy = study.privacy
    if privacy.exchange != "sum":
        yield 'privacy.exchange: an analysis needs secure aggregation; set exchange = "sum" under [privacy]'
    if privacy.epsilon is not None:
        yield "privacy.epsilon: is not available in an analysis, where noise would invalidate the standard errors"
    defaults = Study(study.name)
    unused = [key for key in ("initial", "trial") if getattr(study, key) != getattr(defaults, key)]
    for name in ("training", "aggregation", "delivery", "rounds", "privacy"):
        section, default = getattr(study, name), getattr(defaults, name)
        unused += [
            f"{name}.{key}" for key in section.__struct_fields__ if getattr(section, key) != getattr(default, key)
        ]
    for key in unused:
        if key not in _ANALYSIS_KEYS:
            yield f"{key}: has no effect on an analysis; remove this key"
    if privacy.sites is not UNSET:
        if len(set(privacy.sites)) < len(privacy.sites):
            yield "privacy.sites: names a site twice"
        if len(privacy.sites) < privacy.min_updates:
            yield f"privacy.sites: must name {privacy.min_updates} sites or more{_TRUSTED_SITES_HINT}"


def _size_errors(study: Study, members: int | None) -> Iterator[str]:
    group, noun = "the cluster", "members"
    if study.privacy.sites and study.kind.has_model:
        members, group, noun = len(study.privacy.sites), "privacy.sites", "sites"
    if members is None:
        return
    trainers = members - len(study.validation_sites)
    if trainers < 1 <= members:
        yield f"rounds.validation_only: leaves none of the {members} {noun} to train; remove a site from it"
    if (needed := study.updates_needed(trainers)) > trainers:
        key, hint = "rounds.quorum", ""
        if study.aggregation.min_updates > trainers:
            key = "aggregation.strategy"
        elif study.privacy.min_updates > trainers:
            key, hint = "privacy", _TRUSTED_SITES_HINT
        suffix = " outside rounds.validation_only" if study.validation_sites else ""
        yield f"{key}: a round needs {needed} updates, and {group} has only {trainers} {noun}{suffix}{hint}"


def _tree_errors(study: Study) -> Iterator[str]:
    privacy, last = study.privacy, study.rounds.last
    if privacy.epsilon is not None:
        yield (
            "privacy.epsilon: is not available with trees: their bins and splits come from histograms whose noise is "
            "too small for differential privacy; use a network (study new without --model trees)"
        )
    if privacy.exchange != "sum" and not privacy.trusted_sites and not study.is_evaluation_only:
        yield (
            'privacy.exchange: trees need "sum", because the leader would read each site\'s histograms. If the sites '
            "trust each other, set privacy.trusted_sites = true"
        )
    untrained = BOOSTING.untrained_rounds
    if last is None or (0 < last <= untrained and study.initial is None):
        yield f"rounds.last: must be set, and at least {untrained + 1}, the round that finishes the first trees"
    if study.aggregation.strategy != "mean":
        yield "aggregation.strategy: trees need the mean of the sites' histograms; remove this key"
    if study.delivery.compression != "float32":
        yield "delivery.compression: is not available with trees; remove this key"
    if study.training != Training(seed=study.training.seed):
        yield "training: has no effect on trees; remove this section, and see task.options.trees"
    try:
        _ = study.tree_settings
    except msgspec.ValidationError:
        yield "task.options.trees: may have learning_rate (up to 0.25), max_depth (1 to 6) and l2 (1 or more)"


def _bundle_errors(study: Study) -> Iterator[str]:
    if study.task.code:
        yield "task.code: has no effect with task.bundle; remove this key"
    if study.task.name in (SCRIPT_TASK, FLOWER_TASK) and not study.kind.has_model:
        yield f"task.kind: {study.task.name} trains a model; remove this key"
    if study.task.name == FLOWER_TASK and study.privacy.epsilon is not None:
        yield "privacy.epsilon: is not available for a Flower app, whose own noise the node can't account for"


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


def find_initial_error(study: Study, initial: InitialModel) -> str:
    """Return the error if the initial version does not suit the study; otherwise an empty string."""
    if not study.kind.has_model:
        # Totals that the starting site has made up could make the other sites sum cells with too few rows.
        return "" if initial.digest == Transcript(study.digest).digest else "an analysis must begin without totals"

    if study.is_evaluation_only and initial.columns:
        return "initial: this model is untrained, so it can't be evaluated"
    watch = study.rounds.watch
    available = [
        "loss",
        *(BUILTIN_METRICS if initial.classes else ("accuracy",)),
        *display_metric_names(initial.metrics),
    ]
    if watch in available:
        return ""
    return f"rounds.watch: the task {study.task.name} has no {watch}; it has {', '.join(dict.fromkeys(available))}"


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


def _secagg_errors(study: Study, members: int | None, protocol: int) -> Iterator[str]:
    strategy, privacy = study.aggregation.strategy, study.privacy
    if study.aggregation.spec.is_robust:
        # A later strategy must not change the stored message.
        *others, last = (name for name, spec in STRATEGIES.items() if not spec.is_robust and spec.protocol == 1)
        yield (
            f"aggregation.strategy: {strategy} compares single updates, and with privacy.exchange = "
            f'"sum" nobody sees any; take {", ".join(others)} or {last}'
        )
    if study.delivery.compression != "float32" and protocol >= COMPRESSED_SUM_VERSION:
        yield from _compression_errors(study, members)
    elif study.delivery != Delivery():
        yield 'delivery: has no effect with privacy.exchange = "sum"; remove this section'
    if members is not None and (needed := privacy.threshold(members)) > members:
        yield (
            f"privacy.colluding: unmasking a sum needs {needed} members, and the cluster has only {members}; "
            "lower privacy.colluding"
        )


def _compression_errors(study: Study, members: int | None) -> Iterator[str]:
    delivery = study.delivery
    for key in ("mode", "window_s"):
        if getattr(delivery, key) != getattr(Delivery(), key):
            yield f'delivery.{key}: has no effect with privacy.exchange = "sum"; remove this key'
    sites = len(study.privacy.sites or ()) or members or 0
    yield from filter(None, [find_width_error(study, sites - len(study.validation_sites))])


def find_width_error(study: Study, trainers: int) -> str:
    """Return why a study's compression does not allow this many training sites; otherwise an empty string."""
    delivery = study.delivery
    if study.privacy.exchange != "sum" or trainers <= delivery.max_summed_sites:
        return ""
    return (
        f"delivery.compression: {delivery.compression} is too narrow for a sum of {trainers} sites, because it "
        f'allows at most {delivery.max_summed_sites}; use "float16"'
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
