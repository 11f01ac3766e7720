"""Describes a study's model, and how it is trained and selected."""

from collections.abc import Iterator

from appliance.common.small_counts import MIN_ROWS
from appliance.protocol.settings import Aggregation
from appliance.protocol.study import STUDY_REF_PREFIX, Study
from appliance.protocol.study_kind import LDA_ROUNDS
from appliance.sdk.views.methods import Fact
from appliance.sdk.views.studies import NormLimitView
from appliance.task_types.image_options import ImageOptions, has_batch_norm
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import Options


def table_model_facts(study: Study, options: Options) -> Iterator[Fact]:
    """Yield the type of a tabular model, and its treatment of missing values."""
    if study.kind.sums_histograms:
        yield "Type", "gradient-boosted trees"
        shape = f"depth up to {study.tree_settings.max_depth}"
        missing = "each split learns the side to which they go"
        if study.has_private_trees and not study.is_evaluation_only:
            shape = "one column each, with random cuts and Gaussian noise on the sums of the leaves"
            missing = "a leaf of their own, unless they are too rare for the noise"
        if not study.is_evaluation_only:
            trees = study.tree_settings
            settings = f"learning rate {trees.learning_rate:g}, L2 regularization {trees.l2:g}"
            yield "Trees", f"{shape}, {settings}"
    else:
        yield "Type", _describe_network(options)
        numbers = "each number and its logarithm, standardized over all sites"
        if options.numeric_bins:
            numbers += f", and in a piecewise-linear encoding with {options.numeric_bins} bins"
        yield "Inputs", f"{numbers}; one-hot categories"
        missing = "a number is replaced by its mean, with an indicator; a category is all zeros"

    expectations = options.expect or {}
    if any(expectation.has_range for expectation in expectations.values()):
        missing += ". A value outside its valid range counts as missing"
    yield "Missing values", missing

    if options.class_weights:
        pairs = zip(options.classes, options.class_weights, strict=True)
        yield "Class weights", ", ".join(f"{weight:g} for {name}" for name, weight in pairs)


def _describe_network(options: Options) -> str:
    if options.hidden:
        widths = ", ".join(map(str, options.hidden))
        text = f"neural network (multilayer perceptron); units in the hidden layers: {widths}"
        return f"{text}; He's initialization" if options.initialization else text
    return "logistic regression" if options.classes else "linear model"


def image_model_facts(options: ImageOptions) -> Iterator[Fact]:
    """Yield the architecture of an image classifier."""
    yield "Type", f"neural network ({options.architecture})"
    if options.weights:
        yield "Pretrained weights", options.weights
    if options.freeze:
        yield "Trained layers", "only the last"
    if options.batch_norm == "frozen" and has_batch_norm(options.architecture):
        yield "BatchNorm statistics", "frozen"
    if options.augment:
        yield "Augmentation", ", ".join(options.augment)


def training_facts(study: Study, earlier_rounds: int = 0) -> Iterator[Fact]:
    """Yield where the model comes from, and how it is trained and selected.

    ``earlier_rounds`` is the number of rounds that the study had trained when these settings took effect.
    """
    if study.initial is not None:
        yield "Initial model", _describe_initial(study.initial)
    if study.is_evaluation_only:
        yield "Training", "none: the sites only evaluate the initial model"
        return

    yield "Rounds", _describe_rounds(study, earlier_rounds)
    if study.computes_last_layer:
        yield (
            "Last layer",
            (
                f"computed in the first {LDA_ROUNDS} rounds, by linear discriminant analysis of the classes with "
                f"{MIN_ROWS} or more training images or persons at a site; its temperature is fitted "
                "to the validation sets"
            ),
        )
    if study.trains_weights:
        if not task_type(study.task).runs_program:
            yield "Local training", describe_local_training(study)
            if study.privacy.epsilon is not None:
                yield (
                    "Private training",
                    "DP-SGD: each site clips each unit's gradient, and adds Gaussian noise",
                )
        yield "Aggregation", _describe_aggregation(study.aggregation)
        if study.privacy.hides_row_counts:
            yield "Weights of the sites", "their numbers of training samples, each rounded down to hide it"
    yield "Selection", _describe_selection(study)


def _describe_aggregation(settings: Aggregation) -> str:
    if settings.strategy == "fedavgm":
        return f"weighted mean with a server momentum of {settings.momentum:g} (FedAvgM)"
    return "weighted mean (FedAvg)" if settings.strategy == "mean" else settings.strategy


def describe_norm_limit(limit: NormLimitView) -> str:
    """Return whose updates a norm limit has scaled down, and in which rounds."""
    parts = [f"{site} in {rounds}" for site, rounds in sorted(limit.sites.items())]
    text = "it scaled down no update"
    if parts:
        text = f"it scaled down the update of {', and of '.join(parts)}, before the aggregation"
    if limit.is_complete:
        return text
    return f"in the latest rounds, {text}; what it did earlier is not recorded"


def _describe_initial(initial: str) -> str:
    if initial.startswith(STUDY_REF_PREFIX):
        return f"from the study {initial.removeprefix(STUDY_REF_PREFIX)}"
    return "from a file"  # its path belongs to the site that started the study


def _describe_rounds(study: Study, earlier_rounds: int) -> str:
    rounds = study.rounds
    if rounds.last is not None and earlier_rounds > rounds.last:
        return f"{earlier_rounds:,}, after which an amendment with a limit of {rounds.last:,} took effect"

    text = "no limit" if rounds.last is None else f"at most {rounds.last:,}"
    if rounds.patience:
        text += f"; early stopping with a patience of {rounds.patience:,}"
    return text


def describe_local_training(study: Study) -> str:
    training = study.training
    parts = [f"learning rate {training.learning_rate:g}"]
    if training.warmup_rounds:
        parts.append(f"linear warm-up until round {training.warmup_rounds}")
    if training.schedule:
        parts.append(f"{training.schedule} schedule")

    parts.append(f"batch size {training.batch_size}")
    if training.steps:
        parts.append(f"steps per round {training.steps}")
    else:
        parts.append(f"epochs per round {training.epochs}")
    parts.append(f"seed {training.seed}")

    if training.weight_decay:
        parts.append(f"decoupled weight decay {training.weight_decay:g}")
    if training.input_l1:
        parts.append(f"L1 shrinkage of the first layer {training.input_l1:g}")
    if training.adam_epsilon:
        parts.append(f"Adam's epsilon {training.adam_epsilon:g}")
    if training.proximal:
        parts.append(f"FedProx weight {training.proximal:g}")
    return ", ".join(parts)


def _describe_selection(study: Study) -> str:
    text = f"the best round on the validation sets, monitoring {study.rounds.watch}"
    if study.privacy.shares_site_metrics:
        text += "; the training sites vote"
        if not study.has_norm_limit:
            text += ", and accept a small loss for a large gain at another site"
    return text
