"""The options of ``study new``, and the rules for combining them."""

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from appliance.cli.shared.label_options import LabelOptions
from appliance.cli.shared.options import is_given
from appliance.cli.shared.script_command import locate_script, split_words, validate_epsilon
from appliance.cli.study.code_options import CodeOptions
from appliance.drafting.script_choices import parse_watch
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.settings import IMAGE_TASK

_TABLE_OPTIONS = ("is_regression", "hash_categories")
_NETWORK_OPTIONS = ("architecture", "weights", "freeze", "compute_last_layer")
_IMAGE_OPTIONS = (*_NETWORK_OPTIONS, "size", "group")
ANALYSIS_TEMPLATES = ("statistics", "analysis")
_FOR_IMAGES = {(None, None), ("pytorch", None), (None, IMAGE_TASK)}
"""The values of --template and --task with which a dataset of images gives the classes."""
_PERSON_OPTIONS = ("group", "no_group", "first", "last")
_STATISTICS_OPTIONS = (
    "time",
    "terms",
    "event",
    "references",
    "as_categories",
    "as_numbers",
    "until",
    "is_count",
    "validate",
    *_PERSON_OPTIONS,
)
_FEATURE_OPTIONS = ("features", "excluded", "as_categories", "as_numbers")
_SPLIT_OPTIONS = ("group", "time", "no_group")
_EVALUATION_OPTIONS = (
    "file",
    "name",
    "evaluated",
    "datasets",
    "where",
    "threshold",
    "sites",
    "all_sites",
    "yes",
    "force",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class NewOptions:
    """The options of ``study new``. The command's help describes the fields that are not listed here.

    Attributes:
        source: the study file that --from names.
        evaluated: the finished study that --evaluate names.
        has_script: whether the command names a script after the study's name.
        arguments: the words after ``--``; None without that separator.
        datasets: the values of --data: first this site's data, and then other sites' data.
        for_statistics, for_images: the values of ``_STATISTICS_OPTIONS`` and ``_IMAGE_OPTIONS``, by name.
        for_features, for_split: the values of ``_FEATURE_OPTIONS`` and ``_SPLIT_OPTIONS``, by name.
        is_interactive: whether the command may ask the user questions.
    """

    label: str | None
    model: str | None
    epsilon: float | None
    no_noise: bool
    batch_size: int | None
    threshold: float | None
    bounds: tuple[float, float] | None
    template: str | None
    task: str | None
    has_script: bool
    arguments: Sequence[str] | None
    rounds: int | None
    watch: MetricSpec | None
    alone: bool
    source: Path | None
    evaluated: str | None
    datasets: tuple[str, ...]
    sheet: str | None
    sites: tuple[str, ...]
    all_sites: bool
    validation_only: tuple[str, ...]
    from_descriptions: bool
    where: tuple[str, ...]
    classes: tuple[str, ...]
    is_regression: bool | None
    hash_categories: bool
    force: bool
    code: CodeOptions
    labels: LabelOptions
    for_statistics: Mapping[str, Any]
    for_images: Mapping[str, Any]
    for_features: Mapping[str, Any]
    for_split: Mapping[str, Any]
    is_interactive: bool

    @classmethod
    def parse(cls, values: Mapping[str, Any]) -> "NewOptions":
        """Group the values that Click passes to the command. Raises UsageError or OperatorError."""
        scripts, arguments = split_words(values["words"], max_own=1)
        if scripts:
            values = _with_script(values, Path(scripts[0]))

        has_code_template = values["template"] not in (None, "statistics")
        has_code = any((values["source"], values["task"], has_code_template))
        distinct_sites = tuple(dict.fromkeys(values["sites"]))
        for_images = {key: values[key] for key in _IMAGE_OPTIONS}
        for_images["weights"] = values["weights"][-1] if values["weights"] else None  # a classifier has one file

        return cls(
            label=values["label"],
            model=values["model"],
            epsilon=values["epsilon"],
            no_noise=values["no_noise"],
            batch_size=values["batch_size"],
            threshold=values["threshold"],
            bounds=values["bounds"],
            template=values["template"],
            task=values["task"],
            has_script=bool(scripts),
            arguments=arguments,
            rounds=values["rounds"],
            watch=parse_watch(values["watch"], values["better"]),
            alone=values["alone"],
            source=values["source"],
            evaluated=values["evaluated"],
            datasets=values["datasets"],
            sheet=values["sheet"],
            sites=distinct_sites,
            all_sites=values["all_sites"],
            validation_only=tuple(dict.fromkeys(values["validation_only"])),
            from_descriptions=values["from_descriptions"],
            where=values["where"],
            classes=values["classes"],
            is_regression=values["is_regression"],
            hash_categories=values["hash_categories"],
            force=values["force"],
            code=CodeOptions.parse(values, has_code=has_code),
            labels=LabelOptions.parse(values),
            for_statistics={key: values[key] for key in _STATISTICS_OPTIONS},
            for_images=for_images,
            for_features={key: values[key] for key in _FEATURE_OPTIONS},
            for_split={key: values[key] for key in _SPLIT_OPTIONS},
            is_interactive=not values["yes"] and sys.stdin.isatty(),
        )

    @property
    def own_data(self) -> str | None:
        """The value of --data that names this site's data; None without --data."""
        return self.datasets[0] if self.datasets else None

    @property
    def is_tabular_model(self) -> bool:
        return self.label is not None and self.template is None

    @property
    def is_built_in_for_tables(self) -> bool:
        return self.is_tabular_model or self.template == "statistics"

    @property
    def names_files(self) -> bool:
        """Whether an option makes sense only for tables that the command reads."""
        return len(self.datasets) > 1 or self.sheet is not None

    @property
    def allows_images(self) -> bool:
        """Whether these options give an image classifier if the dataset consists of images."""
        if self.source or self.code.flower or self.from_descriptions or self.evaluated is not None:
            return False
        return (self.template, self.task) in _FOR_IMAGES


def _with_script(values: Mapping[str, Any], script: Path) -> Mapping[str, Any]:
    """Return the command's values with the --bundle and the --task that a script stands for."""
    directory, name = locate_script(script, values["bundle"])
    if _is_any_given(("task", "template", "source", "flower", "label", "evaluated")):
        raise click.UsageError("a script takes no --task, --template, --from, --flower, --label or --evaluate")
    return {**values, "bundle": directory, "task": name}


def _is_any_given(options: Sequence[str]) -> bool:
    return any(is_given(option) for option in options)


def validate_options(options: NewOptions, *, has_images: bool) -> None:
    """Raise UsageError if an option lacks another option that it needs, or two options exclude each other."""
    if options.threshold is not None and not 0 < options.threshold < 1:
        raise click.UsageError("--threshold takes a probability above 0 and below 1, such as 0.05")
    if options.evaluated is not None:
        _validate_evaluation_options(options)
        return

    _validate_privacy_options(options, has_images=has_images)
    if not has_images:
        _validate_options_without_images(options)
    elif _is_any_given((*_TABLE_OPTIONS, *_FEATURE_OPTIONS, "model", "time", "no_group")):
        raise click.UsageError("images take no options for a table's model, features or split, except --group")
    _validate_column_options(options, has_images=has_images)
    _validate_row_options(options, has_images=has_images)
    _validate_statistics_options(options)
    if not has_images:
        _require_one_source(options)
    _validate_task_options(options, has_images=has_images)


def _validate_evaluation_options(options: NewOptions) -> None:
    for parameter in click.get_current_context().command.params:
        if parameter.name and parameter.name not in _EVALUATION_OPTIONS and is_given(parameter.name):
            raise click.UsageError(f"--evaluate keeps the finished study's task; remove {parameter.opts[0]}")
    if len(options.datasets) > 1:
        raise click.UsageError("--evaluate takes one --data, the name that the dataset has at every site")


def _validate_privacy_options(options: NewOptions, *, has_images: bool) -> None:
    is_table = options.is_tabular_model and not has_images
    is_image_classifier = has_images and options.template is None
    if is_given("epsilon") and not (is_table or is_image_classifier or options.has_script):
        raise click.UsageError(
            "--epsilon needs a script, images or a table's --label, and no --template; for another model, set "
            "privacy.epsilon in the study file"
        )
    if is_given("bounds") and not is_table:
        raise click.UsageError("--range needs a table's --label, and no --template")
    if is_given("batch_size") and not options.has_script:
        raise click.UsageError("--batch-size needs a script and --epsilon; otherwise set training.batch_size")
    if options.no_noise and (options.epsilon is not None or not options.code.bundle):
        raise click.UsageError("--no-noise needs a script, and no --epsilon")
    validate_epsilon(options.epsilon, options.batch_size)

    if options.bounds is not None:
        low, high = options.bounds
        if not -math.inf < low < high < math.inf:
            raise click.UsageError("--range takes two finite numbers, the smaller one first")
    if options.epsilon is None:
        return

    if options.where:
        raise click.UsageError("--epsilon allows no --where; export the cohort as a dataset of its own")
    if is_given("time"):
        raise click.UsageError(
            "with --epsilon, the rows must not decide when the validation period starts; remove --time, and set time "
            "and start under [task.options.split] in the study file"
        )


def _validate_column_options(options: NewOptions, *, has_images: bool) -> None:
    if is_given("group") and is_given("no_group"):
        raise click.UsageError("give only one of --group and --no-group")
    if options.is_tabular_model:
        return

    if is_given("features"):
        raise click.UsageError("--feature needs --label, and no --template")
    if is_given("excluded") and not (options.code.bundle or options.source):
        raise click.UsageError("--exclude needs --label and no --template, or else a script, --bundle or --from")
    if options.template == "statistics":
        return

    if is_given("group") and not has_images:
        raise click.UsageError("--group needs --label, --template statistics, or --data images:DIR")
    if _is_any_given(("time", "as_categories", "as_numbers", "no_group")):
        raise click.UsageError("--time, --category, --number and --no-group need --label, or --template statistics")


def _validate_row_options(options: NewOptions, *, has_images: bool) -> None:
    if is_given("where") and is_given("source"):
        raise click.UsageError("--from copies the cohort too; remove --where, and edit task.options.where in the copy")
    if _is_any_given(("where", "from_descriptions")) and (has_images or not options.is_built_in_for_tables):
        raise click.UsageError("--where and --from-descriptions need a table's --label, or --template statistics")
    if options.from_descriptions and options.names_files:
        raise click.UsageError("--from-descriptions takes one --data, a dataset's name, and no --sheet")
    if options.validation_only and options.template in ANALYSIS_TEMPLATES:
        raise click.UsageError("no site trains in an analysis; remove --validation-only")

    is_statistics = options.template == "statistics"
    if is_given("is_count") and (not is_statistics or options.label is not None):
        raise click.UsageError("--count needs --template statistics, and no --label")
    if is_given("validate") and (not is_statistics or options.label is None):
        raise click.UsageError("--validate needs --template statistics and --label")
    until = options.for_statistics["until"]
    if until is not None and not (is_statistics and is_given("time") and 0 < until < math.inf):
        raise click.UsageError("--until takes a positive number, and needs --template statistics and --time")


def _validate_statistics_options(options: NewOptions) -> None:
    if options.template != "statistics" and _is_any_given(("terms", "event", "references", "first", "last")):
        raise click.UsageError("--term, --event, --reference, --first and --last need --template statistics")
    if sum(map(is_given, ("first", "last", "no_group"))) > 1:
        raise click.UsageError("give only one of --first, --last and --no-group")
    if is_given("event"):
        if options.label is None or is_given("classes"):
            raise click.UsageError("--event needs --label, and no --class")

    reads_table = options.label is not None or options.template in ANALYSIS_TEMPLATES
    if is_given("sheet") and not reads_table:
        raise click.UsageError("--sheet needs --label, or an analysis")
    if options.for_statistics["time"] is not None and options.label is None:
        raise click.UsageError("--time needs the column of the event: add --label COLUMN")
    if options.template == "statistics" and is_given("hash_categories"):
        raise click.UsageError("an analysis lists the values of its categories; remove --hash-categories")


def _validate_options_without_images(options: NewOptions) -> None:
    if options.labels.tables:
        raise click.UsageError("--labels needs --data images:DIR")
    if len(options.datasets) > 1 and not options.is_tabular_model:
        raise click.UsageError("--data can be repeated only for images, or with --label and no --template")

    takes_classes = options.label is not None or options.template == "pytorch"
    if is_given("classes") and not takes_classes:
        raise click.UsageError("--class needs --label, images, or --template pytorch")

    if options.task == IMAGE_TASK or _is_any_given(("architecture", "freeze", "compute_last_layer", "size")):
        raise click.UsageError(
            f"--task {IMAGE_TASK}, --architecture, --freeze, --compute-last-layer and --size are for a new study of "
            "images: give --data images:DIR, or the --config of a node that has images"
        )

    code = options.code
    takes_weights = any((code.bundle, code.flower, options.source, options.template == "lora"))
    if code.weights and not takes_weights:
        raise click.UsageError("--weights needs --bundle, --flower, --from, --template lora, or --data images:DIR")


def _require_one_source(options: NewOptions) -> None:
    """Raise UsageError unless exactly one option says what the study is made from."""
    alternatives = [options.template, options.task, options.source, options.code.flower]
    if options.template != "statistics":  # that template takes --label as its outcome
        alternatives.append(options.label)

    given = [value for value in alternatives if value is not None]
    if len(given) != 1:
        raise click.UsageError(
            "give one of SCRIPT.py, --label COLUMN (for a table), --template, --task, --from, --evaluate and --flower"
        )


def _validate_task_options(options: NewOptions, *, has_images: bool) -> None:
    if options.task == "tabular":
        raise click.UsageError("for the task tabular, give --label COLUMN instead of --task")
    if options.label is None and _is_any_given(_TABLE_OPTIONS):
        raise click.UsageError("--regression, --classification and --hash-categories need --label")

    if is_given("model") and not options.is_tabular_model:
        raise click.UsageError("--model needs --label, and no --template")

    if is_given("classes") and options.is_regression:
        raise click.UsageError("regression has no classes; remove --class or --regression")
    if has_images and is_given("template") and _is_any_given(_NETWORK_OPTIONS):
        raise click.UsageError(
            "a template's code defines its network; remove --architecture, --weights, --freeze and --compute-last-layer"
        )
    if options.source and options.own_data:
        raise click.UsageError("--from keeps the study's dataset; remove --data")
