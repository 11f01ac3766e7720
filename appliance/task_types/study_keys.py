"""When each key of a study applies. A type of task adapts these rules in ``TaskType.key_rules``.

Only valid studies get here, so no rule repeats a combination that ``study_validation`` refuses.
"""

from collections.abc import Callable
from dataclasses import dataclass

from appliance.protocol.model_metadata import MIN_COMPRESSED_VALUES
from appliance.protocol.study import Study


@dataclass(frozen=True, slots=True)
class KeyRule:
    """A case in which a key does not, or may not, do what its author expects.

    Attributes:
        text: follows the key in a message. It begins with "has no effect" only if that is certain.
        holds: whether the rule applies to a study. It never raises: another member's study can have any options.
        is_warning: false if the key most likely has its effect, so that the message is only a note.
        is_settled_by_dry_run: whether a dry run, which loads the task's code, gives an exact warning instead.
    """

    text: str
    holds: Callable[[Study], bool] = lambda _: True
    is_warning: bool = True
    is_settled_by_dry_run: bool = False


KeyRules = dict[str, tuple[KeyRule, ...]]
"""The rules of each key, by the key's dotted name. The first rule that holds is reported."""


def _ends_within_patience(study: Study) -> bool:
    if study.rounds.last is None:
        return False
    patience = study.rounds.patience or 0
    return patience >= study.rounds.last


def _lacks_two_classes(study: Study) -> bool:
    """Return whether a study's settings show that it is not binary classification. Other code may define classes."""
    if not study.task.is_built_in:
        return False
    classes = study.task.options.get("classes")
    return not isinstance(classes, list) or len(classes) != 2


ALWAYS_APPLIES: tuple[KeyRule, ...] = ()

NEEDS_TRAINING = KeyRule(
    text="has no effect with rounds.last = 0, where no site trains",
    holds=lambda study: study.is_evaluation_only,
)
PRIVATE_THRESHOLD = KeyRule(
    text="applies to the accuracy and to predictions; with privacy.epsilon, sites report no sensitivity or specificity",
    holds=lambda study: study.privacy.epsilon is not None,
    is_warning=False,
)
_NEEDS_UPDATES = KeyRule(
    text="aggregates nothing with rounds.last = 0, where no site trains",
    holds=lambda study: study.is_evaluation_only,
)
_NEEDS_DEFENCE = KeyRule(
    text="has no effect without a robust aggregation.strategy or aggregation.norm_limit; this study tolerates no "
    "poisoned update",
    holds=lambda study: (
        study.aggregation.attackers > study.aggregation.tolerated_attackers and not study.has_norm_limit
    ),
)
_LIMITS_NOTHING = KeyRule(
    text='has no effect unless the study trains weights, with privacy.site_metrics = "shared" and '
    "aggregation.attackers above 0",
    holds=lambda study: bool(study.aggregation.norm_limit) and not study.has_norm_limit,
)
_NEEDS_PROPORTION = KeyRule(
    text="has no effect on the metric in rounds.watch, for which a model is rolled back once it is no better than the "
    "initial one; only the value 1, which disables rollbacks, applies",
    holds=lambda study: study.aggregation.most_drop < 1 and not study.rounds.monitored_metric.is_proportion,
)
_NEEDS_MORE_ROUNDS = KeyRule(
    text="has no effect unless it is less than rounds.last, where the study ends in any case",
    holds=_ends_within_patience,
)
_OUTLASTS_STUDY = KeyRule(
    text="exceeds rounds.last, so the learning rate never reaches its value; lower it",
    holds=lambda study: 0 < (study.rounds.last or 0) < (study.training.warmup_rounds or 0),
    is_warning=False,
)
_NEEDS_EPSILON = KeyRule(
    text="has no effect without privacy.epsilon; this study has no differential privacy",
    holds=lambda study: study.privacy.epsilon is None,
)
_LARGE_DELTA = KeyRule(
    text="is above the usual 0.00001, so the study protects less than its epsilon suggests: delta is the probability "
    "that the guarantee fails. Remove the key",
    holds=lambda study: study.privacy.delta > 1e-5,
)
_TINY_DELTA = KeyRule(
    text="is below 1e-12, where the noise can't be calibrated reliably; the usual value is 0.00001",
    holds=lambda study: study.privacy.delta < 1e-12,
)
_SEALED_AND_TRUSTED = KeyRule(
    text='has no effect on the sealed updates of trusted sites, which the leader reads; set privacy.exchange = "sum"',
    holds=lambda study: study.privacy.exchange == "sealed" and study.privacy.trusted_sites,
)
_SEALED = KeyRule(
    text="only raises the number of updates that a round needs; the leader reads each of them unless "
    'privacy.exchange is "sum"',
    holds=lambda study: study.privacy.exchange == "sealed",
)
_BELOW_PRIVACY_MINIMUM = KeyRule(
    text="is too low to apply: without privacy.trusted_sites, a round needs at least 3 updates, and 2 more than "
    "privacy.colluding",
    holds=lambda study: (study.rounds.quorum or 0) < study.privacy.min_updates,
)
_NEEDS_LARGE_TENSORS = KeyRule(
    text=f"in a sum, applies only to the model's tensors of {MIN_COMPRESSED_VALUES:,} values or more",
    holds=lambda study: study.privacy.exchange == "sum",
    is_warning=False,
)
_NEEDS_SITE_METRICS = KeyRule(
    text='has no effect without privacy.site_metrics = "shared"',
    holds=lambda study: not study.privacy.shares_site_metrics,
)
_NEEDS_EXACT_METRICS = KeyRule(
    text="has no effect with privacy.epsilon, where sites share only a noisy accuracy and loss",
    holds=lambda study: study.privacy.epsilon is not None,
)
_NEEDS_TWO_CLASSES = KeyRule(text="has no effect unless the task has two classes", holds=_lacks_two_classes)
_OBSOLETE_LYING = KeyRule(text="has no effect; privacy.colluding also covers Byzantine members")

STUDY_KEYS: KeyRules = {
    "name": ALWAYS_APPLIES,
    "description": ALWAYS_APPLIES,
    "initial": ALWAYS_APPLIES,
    "trial": ALWAYS_APPLIES,
    "amends": ALWAYS_APPLIES,
    "task.name": ALWAYS_APPLIES,
    "task.data": ALWAYS_APPLIES,
    "task.code": ALWAYS_APPLIES,
    "task.packages": ALWAYS_APPLIES,
    "task.requirements": ALWAYS_APPLIES,
    "task.files": ALWAYS_APPLIES,
    "task.options": ALWAYS_APPLIES,
    "task.kind": ALWAYS_APPLIES,
    "task.bundle": ALWAYS_APPLIES,
    "task.sums": ALWAYS_APPLIES,
    "training.learning_rate": (NEEDS_TRAINING,),
    "training.epochs": (NEEDS_TRAINING,),
    "training.batch_size": ALWAYS_APPLIES,  # it also applies to evaluation
    "training.proximal": (NEEDS_TRAINING,),
    "training.seed": ALWAYS_APPLIES,  # it also seeds the frozen weights, which no initial model has
    "training.steps": (NEEDS_TRAINING,),
    "training.weight_decay": (NEEDS_TRAINING,),
    "training.adam_epsilon": (NEEDS_TRAINING,),
    "training.input_l1": (NEEDS_TRAINING,),
    "training.schedule": (NEEDS_TRAINING,),
    "training.warmup_rounds": (NEEDS_TRAINING, _OUTLASTS_STUDY),
    "rounds.last": ALWAYS_APPLIES,
    "rounds.patience": (NEEDS_TRAINING, _NEEDS_MORE_ROUNDS),
    "rounds.quorum": (_BELOW_PRIVACY_MINIMUM,),
    "rounds.deadline_s": ALWAYS_APPLIES,
    "rounds.interval_s": ALWAYS_APPLIES,
    "rounds.watch": ALWAYS_APPLIES,
    "rounds.better": ALWAYS_APPLIES,
    "rounds.validation_only": ALWAYS_APPLIES,
    "rounds.grace_s": ALWAYS_APPLIES,
    "rounds.max_training_s": ALWAYS_APPLIES,
    "rounds.rows": ALWAYS_APPLIES,
    "aggregation.strategy": (_NEEDS_UPDATES,),
    "aggregation.attackers": (_NEEDS_DEFENCE,),
    "aggregation.norm_limit": (NEEDS_TRAINING, _LIMITS_NOTHING),
    "aggregation.most_samples": ALWAYS_APPLIES,
    "aggregation.server_learning_rate": (NEEDS_TRAINING,),
    "aggregation.momentum": (NEEDS_TRAINING,),
    "aggregation.second_momentum": (NEEDS_TRAINING,),
    "aggregation.tau": (NEEDS_TRAINING,),
    "aggregation.most_drop": (NEEDS_TRAINING, _NEEDS_PROPORTION),
    "delivery.mode": ALWAYS_APPLIES,
    "delivery.window_s": ALWAYS_APPLIES,
    "delivery.compression": (NEEDS_TRAINING, _NEEDS_LARGE_TENSORS),
    "privacy.exchange": ALWAYS_APPLIES,
    "privacy.trusted_sites": ALWAYS_APPLIES,
    "privacy.colluding": (_SEALED_AND_TRUSTED, _SEALED),
    "privacy.lying": (_OBSOLETE_LYING,),
    "privacy.epsilon": ALWAYS_APPLIES,
    "privacy.delta": (_NEEDS_EPSILON, _LARGE_DELTA, _TINY_DELTA),
    "privacy.mechanism": ALWAYS_APPLIES,
    "privacy.site_metrics": ALWAYS_APPLIES,
    "privacy.site_calibration": (_NEEDS_SITE_METRICS, _NEEDS_EXACT_METRICS, _NEEDS_TWO_CLASSES),
    "privacy.site_gains": ALWAYS_APPLIES,
    "privacy.sites": ALWAYS_APPLIES,
    "privacy.min_validation_samples": ALWAYS_APPLIES,
}


def option_keys(*names: str) -> KeyRules:
    """Declare keys of ``task.options`` that always apply."""
    return {f"task.options.{name}": ALWAYS_APPLIES for name in names}
