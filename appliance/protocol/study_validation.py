"""The errors for which the replicated state machine rejects a study.

They must not change: nodes of different releases must reach the same verdict in the same words. A new rule for an
existing key therefore belongs in ``appliance.task_types``.
"""

import math
from collections.abc import Collection, Iterator, Mapping

import msgspec
from msgspec import UNSET

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, StudyName
from appliance.protocol.metrics import BUILTIN_METRICS, REGRESSION_METRICS, display_metric_names
from appliance.protocol.requirements import find_requirements_error
from appliance.protocol.settings import FLOWER_TASK, SCRIPT_TASK, Delivery, Rounds, Section, Training
from appliance.protocol.stored_texts import display_text
from appliance.protocol.strategies import STRATEGIES
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.study_kind import BOOSTING, LDA_ROUNDS
from appliance.protocol.transcript import Transcript
from appliance.protocol.versioning import (
    COMPRESSED_SUM_VERSION,
    PRIVATE_TREES_VERSION,
    PROTOCOL_VERSION,
    STUDY_SITES_VERSION,
)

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


def find_study_error(study: Study, members: int | None = None) -> str:
    """Return the first semantic error in a study's settings; empty if it is valid. ``members`` is the cluster size."""
    first_error = next(_study_errors(study, members), "")
    return display_text(first_error)


def stored_study_error(study: Study, protocol: int) -> str:
    """Return a study's first error under ``protocol``, as the replicated state stores it; empty if there is none."""
    is_training_with_sites = bool(study.privacy.sites) and study.kind.has_model
    if is_training_with_sites and protocol < STUDY_SITES_VERSION:
        return 'privacy.sites: has an effect only with task.kind = "analysis"; remove this key'
    return next(_study_errors(study, members=None, protocol=protocol), "")


def _study_errors(study: Study, members: int | None, protocol: int = PROTOCOL_VERSION) -> Iterator[str]:
    # The messages that do not depend on ``members``, here and in the helpers below, must stay byte for byte. If an
    # invalid study is committed, its error becomes replicated state, whose hash nodes of different releases compare.
    rounds = study.rounds
    privacy = study.privacy

    yield from _task_errors(study, protocol)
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
    if rounds.uses_unseen_rows:
        yield from _unseen_rows_errors(study)

    if privacy.exchange == "sum":
        yield from _secagg_errors(study, members, protocol)
    elif privacy.shares_site_metrics:
        yield 'privacy.site_metrics: needs privacy.exchange = "sum", because sealed updates are anonymous'
    if study.is_private_script:
        yield from _private_script_errors(study)
    if privacy.epsilon is not None:
        yield from _privacy_budget_errors(rounds)
    if privacy.lowers_validation_minimum and not study.can_lower_validation_minimum:
        yield (
            "privacy.min_validation_samples: is available only in a study with its own code, and without "
            "privacy.epsilon; remove this key"
        )
    if privacy.shares_site_gains and (error := find_site_gains_error(study)):
        yield f"privacy.site_gains: {error}"

    yield from _training_errors(study)
    yield from _metric_errors(rounds)
    yield from _aggregation_errors(study)
    yield from _encoding_errors(study)


def find_site_gains_error(study: Study) -> str:
    """Return why a study can't have ``privacy.site_gains``, as the predicate of a sentence; otherwise ""."""
    privacy = study.privacy
    if study.task.name != SCRIPT_TASK or not study.task.bundle:
        return "needs a script that the study carries, which each site's trainer can start again"
    if privacy.epsilon is not None:
        return "is not available in a private study, because its metrics have no noise"
    if study.is_evaluation_only:
        return "has no effect with rounds.last = 0, where no site trains"
    if privacy.hides_row_counts:
        return 'needs privacy.site_metrics = "shared", because it shares metrics by site'
    if privacy.exchange == "sealed" and not privacy.trusted_sites:
        return "needs privacy.trusted_sites with sealed updates, whose senders its metrics would identify"
    return ""


def _unseen_rows_errors(study: Study) -> Iterator[str]:
    if not study.is_evaluation_only:
        yield "rounds.rows: needs rounds.last = 0, because a study that trains validates on its split; remove this key"
    if study.privacy.epsilon is not None:
        yield (
            "rounds.rows: is not available with privacy.epsilon, because one row can decide whether many others are "
            "used; remove this key to evaluate on the validation split"
        )


def _training_errors(study: Study) -> Iterator[str]:
    training = study.training
    if training.steps and training.epochs != 1:
        yield "training.steps: replaces training.epochs; remove one of them"
    if training.schedule and study.rounds.last is None:
        yield "training.schedule: needs rounds.last, where the schedule ends; set it, or remove this key"
    if training.weight_decay and training.weight_decay * training.learning_rate >= 1:
        yield "training.weight_decay: each step would erase the weights; keep it far below 1 / training.learning_rate"


def _aggregation_errors(study: Study) -> Iterator[str]:
    aggregation = study.aggregation
    for key in aggregation.unused_keys:
        yield f"aggregation.{key}: has no effect on {aggregation.strategy}: remove it, or change the strategy"
    if aggregation.spec.is_robust and not aggregation.attackers:
        yield f"aggregation.attackers: must be at least 1 for {aggregation.strategy}; remove this key"

    quorum = study.rounds.quorum
    min_updates = aggregation.min_updates
    if quorum is not None and quorum < min_updates:
        yield (
            f"rounds.quorum: is {quorum}, and {aggregation.strategy} needs {min_updates} updates to bear "
            f"aggregation.attackers ({aggregation.attackers})"
        )


def _encoding_errors(study: Study) -> Iterator[str]:
    if not _is_portable(study.task.options, MAX_OPTIONS_DEPTH):
        yield (
            "task.options: must hold texts, numbers, true, false, and lists and tables of them, "
            f"{MAX_OPTIONS_DEPTH} in one "
            "another at most; a date is a text in quotes"
        )
    elif len(msgspec.msgpack.encode(study)) > MAX_STUDY_BYTES:
        limit_kib = MAX_STUDY_BYTES // 1024
        yield f"is longer than {limit_kib} KiB: every member keeps it in its log; shorten task.options"


def _task_errors(study: Study, protocol: int) -> Iterator[str]:
    if study.kind.has_model:
        yield from _site_errors(study)
    else:
        yield from _analysis_errors(study)
    if study.task.has_trees:
        yield from _tree_errors(study, protocol)
    if study.computes_last_layer:
        yield from _lda_errors(study)
    if study.task.bundle:
        yield from _bundle_errors(study)
    if study.task.sums:
        yield from _sum_errors(study)
    if error := find_requirements_error(study.task):
        yield error


def _sum_errors(study: Study) -> Iterator[str]:
    if study.task.name != SCRIPT_TASK or study.is_trial:
        yield "task.sums: applies only to a script, and not to a trial; remove this key"
    if study.privacy.epsilon is not None:
        yield (
            "task.sums: federated_sum is not available in a private study, because its totals have no noise; use "
            "public constants instead"
        )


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

    for key in _changed_keys(study):
        if key not in _ANALYSIS_KEYS:
            yield f"{key}: has no effect on an analysis; remove this key"

    if privacy.sites is not UNSET:
        if len(set(privacy.sites)) < len(privacy.sites):
            yield "privacy.sites: names a site twice"
        if len(privacy.sites) < privacy.min_updates:
            yield f"privacy.sites: must name {privacy.min_updates} sites or more{_TRUSTED_SITES_HINT}"


def _changed_keys(study: Study) -> Iterator[str]:
    """Yield the keys whose values differ from their defaults, apart from the name, the description and the task."""
    defaults = Study(name=study.name)
    if study.initial != defaults.initial:
        yield "initial"
    if study.trial != defaults.trial:
        yield "trial"

    for name in ("training", "aggregation", "delivery", "rounds", "privacy"):
        section: Section = getattr(study, name)
        default: Section = getattr(defaults, name)
        for key in section.__struct_fields__:
            if getattr(section, key) != getattr(default, key):
                yield f"{name}.{key}"


def _size_errors(study: Study, members: int | None) -> Iterator[str]:
    """Yield the errors of a study with too few sites for a round. ``members`` is the cluster size, if known."""
    if study.privacy.sites and study.kind.has_model:
        site_count = len(study.privacy.sites)
        group = "privacy.sites"
        noun = "sites"
    elif members is not None:
        site_count = members
        group = "the cluster"
        noun = "members"
    else:
        return

    trainers = site_count - len(study.validation_sites)
    if site_count >= 1 and trainers < 1:
        yield f"rounds.validation_only: leaves none of the {site_count} {noun} to train; remove a site from it"

    needed = study.updates_needed(trainers)
    if needed <= trainers:
        return

    problem = f"a round needs {needed} updates, and {group} has only {trainers} {noun}"
    if study.validation_sites:
        problem += " outside rounds.validation_only"

    if study.aggregation.min_updates > trainers:
        yield f"aggregation.strategy: {problem}"
    elif study.privacy.min_updates > trainers:
        yield f"privacy: {problem}{_TRUSTED_SITES_HINT}"
    else:
        yield f"rounds.quorum: {problem}"


def _tree_errors(study: Study, protocol: int) -> Iterator[str]:
    privacy = study.privacy
    if privacy.epsilon is not None and protocol < PRIVATE_TREES_VERSION:
        yield (
            "privacy.epsilon: is not available with trees: their bins and splits come from histograms whose noise is "
            "too small for differential privacy; use a network (study new without --model trees)"
        )
    elif privacy.epsilon is not None:
        yield from _private_tree_errors(study)

    leader_reads_histograms = privacy.exchange != "sum" and not study.is_evaluation_only
    if leader_reads_histograms and not privacy.trusted_sites:
        yield (
            'privacy.exchange: trees need "sum", because the leader would read each site\'s histograms. If the sites '
            "trust each other, set privacy.trusted_sites = true"
        )

    last = study.rounds.last
    min_rounds = BOOSTING.untrained_rounds + 1
    is_too_short = last is not None and 0 < last < min_rounds
    ends_without_trees = is_too_short and study.initial is None
    if last is None or ends_without_trees:
        yield f"rounds.last: must be set, and at least {min_rounds}, the round that finishes the first trees"

    if study.aggregation.strategy != "mean":
        yield "aggregation.strategy: trees need the mean of the sites' histograms; remove this key"
    if study.delivery.compression != "float32":
        yield "delivery.compression: is not available with trees; remove this key"
    if study.training != Training(seed=study.training.seed):
        yield "training: has no effect on trees; remove this section, and see task.options.trees"

    try:
        _ = study.tree_settings  # reading the property validates the table
    except msgspec.ValidationError:
        message = "task.options.trees: may have learning_rate (up to 0.25), max_depth (1 to 6) and l2 (1 or more)"
        table = study.task.options.get("trees")
        if isinstance(table, dict) and "monotone" in table:  # otherwise the text must be that of release 0.4
            message += ', and monotone, such as { age = "increasing", income = "decreasing" }'
        yield message


def _private_tree_errors(study: Study) -> Iterator[str]:
    if not study.task.options.get("classes"):
        yield (
            "privacy.epsilon: is not available for a regression with trees; use a network (study new without "
            "--model trees)"
        )
    if study.initial is not None and study.rounds.last == 1:
        yield "rounds.last: must be at least 2, because with privacy.epsilon the first round only counts rows"


def _lda_errors(study: Study) -> Iterator[str]:
    key = "task.options.last_layer"
    if study.privacy.epsilon is not None:
        yield f"{key}: is not available with privacy.epsilon, because its sums have no noise; remove this key"
    if study.privacy.exchange != "sum":
        yield f'{key}: needs privacy.exchange = "sum", or the leader would read each site\'s sums; remove this key'
    if study.rounds.last and study.rounds.last < LDA_ROUNDS:
        yield f"rounds.last: must be at least {LDA_ROUNDS}, the round that finishes the last layer"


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
        empty_transcript = Transcript(study=study.digest)
        if initial.digest != empty_transcript.digest:
            return "an analysis must begin without totals"
        return ""

    needs_statistics_round = initial.columns > 0
    if study.is_evaluation_only and needs_statistics_round:
        return "initial: this model is untrained, so it can't be evaluated"

    available = ["loss"]
    if initial.classes:
        available.extend(BUILTIN_METRICS)
    else:
        available.append("accuracy")
    available.extend(display_metric_names(initial.metrics))

    watch = study.rounds.watch
    if watch in available:
        return ""
    distinct_names = ", ".join(dict.fromkeys(available))
    return f"rounds.watch: the task {study.task.name} has no {watch}; it has {distinct_names}"


def find_name_error(name: StudyName, started_by: Mapping[StudyName, NodeName]) -> str:
    """Return why no study with this name can be added; otherwise an empty string.

    ``started_by`` has each existing study, with the member that started it.
    """
    # The replicated state stores these texts, so they must stay byte for byte.
    if name in started_by:
        by = started_by[name]
        return f"there is a study {name} already, started at {by}; give this one another name, or delete that one"
    if len(started_by) >= MAX_STUDIES:
        return f"there are {MAX_STUDIES} studies; delete one that nobody needs: p2pfl-node study delete NAME"
    return ""


def find_unknown_site_error(study: Study, members: Collection[NodeName]) -> str:
    """Return the error if the study names a site that is not a member; otherwise an empty string."""
    named_sites = study.privacy.sites or study.validation_sites
    unknown = set(named_sites).difference(members)
    if not unknown:
        return ""

    key = "privacy.sites" if study.privacy.sites else "rounds.validation_only"
    verb = "is not a member" if len(unknown) == 1 else "are not members"
    return f"{key}: {format_names(unknown)} {verb}; the members are {format_names(members)}"


def _secagg_errors(study: Study, members: int | None, protocol: int) -> Iterator[str]:
    strategy = study.aggregation.strategy
    if study.aggregation.spec.is_robust:
        # A later strategy must not change the stored message.
        names = [name for name, spec in STRATEGIES.items() if not spec.is_robust]
        alternatives = ", ".join(names[:-1]) + " or " + names[-1]
        yield (
            f"aggregation.strategy: {strategy} compares single updates, and with privacy.exchange = "
            f'"sum" nobody sees any; take {alternatives}'
        )

    if study.delivery.compression != "float32" and protocol >= COMPRESSED_SUM_VERSION:
        yield from _compression_errors(study, members)
    elif study.delivery != Delivery():
        yield 'delivery: has no effect with privacy.exchange = "sum"; remove this section'

    if members is None:
        return
    needed = study.privacy.threshold(members)
    if needed <= members:
        return
    problem = f"unmasking a sum needs {needed} members, and the cluster has only {members}"
    if members > 1:
        yield f"privacy.colluding: {problem}; lower privacy.colluding"
    else:
        yield f'privacy.exchange: {problem}; set privacy.exchange = "sealed"'


def _compression_errors(study: Study, members: int | None) -> Iterator[str]:
    defaults = Delivery()
    if study.delivery.mode != defaults.mode:
        yield 'delivery.mode: has no effect with privacy.exchange = "sum"; remove this key'
    if study.delivery.window_s != defaults.window_s:
        yield 'delivery.window_s: has no effect with privacy.exchange = "sum"; remove this key'

    if study.privacy.sites:
        site_count = len(study.privacy.sites)
    else:
        site_count = members or 0
    trainers = site_count - len(study.validation_sites)
    if error := find_compression_error(study, trainers):
        yield error


def find_compression_error(study: Study, trainers: int) -> str:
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
        known_names = ", ".join(known_metrics)
        yield (
            f"rounds.watch: {rounds.watch} is not one of {known_names}; if it is the task's own metric, say which "
            'way is better: rounds.better = "higher" or "lower"'
        )


def _privacy_budget_errors(rounds: Rounds) -> Iterator[str]:
    if rounds.last is None:
        yield "rounds.last: is missing; with privacy.epsilon the noise follows from the number of rounds"
    if rounds.watch not in ("accuracy", "loss"):
        yield "rounds.watch: with privacy.epsilon the sites tell only accuracy and loss; choose one of them"


def _private_script_errors(study: Study) -> Iterator[str]:
    if study.task.name != SCRIPT_TASK or not study.task.bundle:
        yield "privacy.mechanism: is only for a script that the study carries; remove this key"
    if study.privacy.epsilon is None:
        yield "privacy.epsilon: is missing; privacy.mechanism needs a budget"
    if study.training.steps:
        yield "training.steps: is not available with privacy.mechanism, which trains whole epochs; remove this key"

    no_metrics = "is not available with privacy.mechanism, where the sites share no metrics; remove this key"
    if study.is_evaluation_only:
        yield "rounds.last: must be at least 1 with privacy.mechanism, where the sites share no metrics"
    if study.rounds.patience is not None:
        yield f"rounds.patience: {no_metrics}"
    if study.rounds.watch not in ("accuracy", "loss"):
        yield f"rounds.watch: {no_metrics}"
    if study.validation_sites:
        yield f"rounds.validation_only: {no_metrics}"


def _is_portable(value: object, depth: int) -> bool:
    """Return whether a value survives every encoding used between the sites unchanged, and is not nested too deeply."""
    if isinstance(value, dict):
        keys_and_values = [*value.keys(), *value.values()]
        return _is_portable(keys_and_values, depth)
    if isinstance(value, list):
        return depth > 0 and all(_is_portable(item, depth - 1) for item in value)

    if isinstance(value, float):
        return math.isfinite(value)
    if isinstance(value, int):
        return -(2**63) <= value < 2**63
    return isinstance(value, str)
