"""``p2pfl-node study new``: writes a study file from a table, images, a template, a task or another study."""

import math
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from appliance.cli.check.start import StartCheck
from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.jobs.runner import run_job
from appliance.cli.jobs.trainer_links import require_trusted_output
from appliance.cli.scaffold.described_sites import DescribedSites
from appliance.cli.scaffold.draft import Draft
from appliance.cli.scaffold.draft_job import DraftJob
from appliance.cli.scaffold.earlier_splits import split_warnings
from appliance.cli.scaffold.from_bundle import write_copy
from appliance.cli.scaffold.from_code import TEMPLATES, draft_from_study
from appliance.cli.scaffold.from_result import draft_evaluation
from appliance.cli.scaffold.site_choice import choose_sites
from appliance.cli.scaffold.study_text import Target
from appliance.cli.shared.disclosure import format_warning
from appliance.cli.shared.label_options import LabelOptions, label_options
from appliance.cli.shared.options import FILE, config_argument, config_option, is_given, program_command
from appliance.cli.shared.wrapping import wrap
from appliance.cli.study import data_lookup
from appliance.cli.study.code_options import CodeOptions, code_options
from appliance.cli.study.description_lookup import fetch_descriptions, is_forbidden, substitute_descriptions
from appliance.cli.study.site_options import resolve_sites, site_warnings
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.approvals import APPROVALS_DIR, is_automatic
from appliance.config.config import Config, load
from appliance.config.study_file import parse_valid_study
from appliance.config.task_types.registry import task_type
from appliance.protocol.settings import IMAGE_TASK, MIN_UPDATES, Data
from appliance.protocol.study import Study
from appliance.site.client import SOCKET

_TABLE_OPTIONS = ("is_regression", "hash_categories")
_NETWORK_OPTIONS = ("architecture", "weights", "freeze")
_IMAGE_OPTIONS = (*_NETWORK_OPTIONS, "size", "group")
_ANALYSIS_TEMPLATES = ("statistics", "analysis")
_FOR_IMAGES = {(None, None), ("pytorch", None), (None, IMAGE_TASK)}
"""The values of --template and --task with which a dataset of images gives the classes."""
_STATISTICS_OPTIONS = ("time", "terms", "event", "references", "as_categories", "as_numbers", "until", "is_count")
_FEATURE_OPTIONS = ("features", "excluded", "as_categories", "as_numbers")
_SPLIT_OPTIONS = ("group", "time", "no_group")
_EVALUATION_OPTIONS = ("file", "name", "evaluated", "datasets", "sites", "all_sites", "yes", "force")
_MAX_SHOWN_VALUES = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options:
    """The options of ``study new``. The command's help describes the fields that are not listed here.

    Attributes:
        source: the study file that --from names.
        evaluated: the finished study that --evaluate names.
        datasets: the values of --data: first this site's data, and then other sites' data.
        for_statistics, for_images: the values of ``_STATISTICS_OPTIONS`` and ``_IMAGE_OPTIONS``, by name.
        for_features, for_split: the values of ``_FEATURE_OPTIONS`` and ``_SPLIT_OPTIONS``, by name.
        is_interactive: whether the command may ask the user questions.
    """

    label: str | None
    model: str | None
    template: str | None
    task: str | None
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
    def parse(cls, values: Mapping[str, Any]) -> "_Options":
        """Group the values that Click passes to the command. Raises UsageError."""
        has_code_template = values["template"] not in (None, "statistics")
        has_code = any((values["source"], values["task"], has_code_template))
        distinct_sites = tuple(dict.fromkeys(values["sites"]))

        return cls(
            label=values["label"],
            model=values["model"],
            template=values["template"],
            task=values["task"],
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
            for_images={key: values[key] for key in _IMAGE_OPTIONS},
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


@click.command(name="new", short_help="Write a study file from a table, images, code or an app.")
@config_option
@click.argument("name")
@click.option("--label", metavar="COLUMN", help="Predict this column from the others; or an outcome or event.")
@click.option(
    "--model",
    type=click.Choice(["network", "trees"]),
    help="With --label: a neural network, or gradient-boosted trees.  [default: network]",
)
@click.option(
    "--template",
    type=click.Choice([*TEMPLATES, *_ANALYSIS_TEMPLATES]),
    help="Also write code: a task, a script, LoRA, or an analysis. statistics needs none.",
)
@click.option("--feature", "features", metavar="COLUMN", multiple=True, help="Repeat for each.  [default: all usable]")
@click.option("--exclude", "excluded", metavar="COLUMN", multiple=True, help="Don't use this column as a feature.")
@click.option(
    "--group",
    metavar="COLUMN|REGEX",
    help="Split by the patient in this column; for images, by what this finds in the relative path.",
)
@click.option("--no-group", is_flag=True, help="Don't split a table by a recognized identifier.")
@click.option("--time", metavar="COLUMN", help="Validate on the latest rows. Statistics: the follow-up time.")
@click.option(
    "--where", metavar="CONDITION", multiple=True, help="Select rows: 'age>=65', 'age<=80' or sex=F. Repeat for each."
)
@click.option("--count", "is_count", is_flag=True, help="Statistics: only count the rows.")
@click.option("--until", type=float, metavar="TIME", help="Statistics: the end of the survival curves.")
@click.option("--term", "terms", metavar="COLUMN", multiple=True, help="Statistics: repeat for each.  [default: all]")
@click.option("--event", metavar="VALUE", help="Statistics: the label's value that is the event.")
@click.option(
    "--reference", "references", metavar="COLUMN=VALUE", multiple=True, help="Statistics: a term's reference."
)
@click.option("--category", "as_categories", metavar="COLUMN", multiple=True, help="A feature or term that has codes.")
@click.option("--number", "as_numbers", metavar="COLUMN", multiple=True, help="A feature or term that is a number.")
@click.option("--task", metavar="TASK", help="Use an existing task: ann, cnn, script or MODULE:FACTORY.")
@click.option("--from", "source", metavar="FILE", type=FILE, help="Copy a study file, and pin the code as it is now.")
@click.option("--evaluate", "evaluated", metavar="STUDY", help="Evaluate a finished study's best model on unseen rows.")
@code_options
@click.option(
    "--data",
    "datasets",
    metavar="NAME|PATH",
    multiple=True,
    help="A dataset in node.toml, a table, or images:DIR. Repeat for other sites.  [default: the only dataset]",
)
@click.option("--from-descriptions", is_flag=True, help="Read no rows: use what the sites have published (data list).")
@click.option("--sheet", metavar="NAME", help="The workbook's sheet.  [default: as in node.toml, or the first]")
@click.option("--site", "sites", metavar="NODE", multiple=True, help="Repeat for each site.  [default: any member]")
@click.option("--all-sites", is_flag=True, help="Name every member, so that the study waits for all approvals.")
@click.option(
    "--validation-only",
    metavar="NODE",
    multiple=True,
    help="This site never trains. Without --site, implies --all-sites.",
)
@click.option("--class", "classes", metavar="VALUE", multiple=True, help="Repeat for all classes, the positive last.")
@click.option("--regression/--classification", "is_regression", default=None, help="[default: inferred]")
@click.option("--hash-categories", is_flag=True, help="Copy no category values into the study.")
@label_options
@click.option("--architecture", metavar="MODEL", help="Images: one of torchvision's classifiers.  [default: resnet18]")
@click.option("--weights", metavar="FILE", type=FILE, help="Images: pretrained weights (safetensors) in studies.code.")
@click.option("--freeze", is_flag=True, help="Images: train only the last layer.")
@click.option(
    "--size",
    type=int,
    metavar="PIXELS",
    help="Images: resize to this height and width.  [default: 224; 64 in a PyTorch template]",
)
@click.option("--yes", "-y", is_flag=True, help="Copy values from the data, or code, without asking.")
@click.option("--force", is_flag=True, help="Overwrite NAME.toml. Changed code is never overwritten.")
def new(*, file: Path, name: str, **values: Any) -> None:
    """Write the study file NAME.toml. Give one of --label, --template, --task, --from, --evaluate and --flower; for
    images, none.

    With --label, the columns' types and the classes are inferred from this site's table, and from the other tables
    that init got for nodes on this machine. The study suits the cluster of the node's
    configuration; without one, a new cluster of at least three sites. Nothing is sent.

    If you can't read the table, or this site lacks the dataset, a tabular model or the statistics are drafted from the
    sites' published descriptions, as with --from-descriptions.

    All studies of one table validate on the same rows, whatever their label and features.

    For images, the classes are the subdirectories of this site's directory, and of the others that init got. With a
    table of labels, they are the values in its column --label.

    With --site, only those members take part, and the quorum and the approvals follow from them. All members still
    store every model. Other sites get another training.seed.

    With --evaluate, the sites evaluate that study's best model on every row that is known not to have trained it. The
    running node provides the settings, and no rows are read. --data may name another dataset.

    With --bundle or --flower, the study carries the .py, .toml and .yaml files of DIR, of which NAME.bundle gets a
    copy. --flower runs the app at this site, to record what its ServerApp sends.

    --template statistics writes an analysis with a summary table. With --label it adds a regression, and with --time
    too, survival curves and a Cox regression. If the first --term is a category, it groups the summary and the curves.
    If the event or a term's type is ambiguous, it asks on a terminal, and otherwise names the option.
    """
    name = _validate_name(name.removesuffix(".toml"))
    site = LocalSite(file=file, config=_load_config(file))
    options = _Options.parse(values)

    images = None
    if options.allows_images and not _is_label_of_table(options, site.config):
        images = data_lookup.find_images(site.config, name, options.own_data)
    has_images = images is not None
    _validate_options(options, has_images=has_images)

    out = _output_path(name, options.source, force=options.force)
    cluster = StartCheck.observe(site.config) if site.config else None
    sites = resolve_sites(cluster, options.sites, options.validation_only, all_sites=options.all_sites)
    options = replace(options, sites=sites)
    drafter = _Drafter(name=name, out=out, options=options, site=site, cluster=cluster, images=images)
    draft, other_data = drafter.draft()

    _review_and_write(
        draft,
        out,
        site,
        cluster,
        has_images=has_images,
        has_other_data=bool(other_data),
        is_interactive=options.is_interactive,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _Drafter:
    """Drafts the study that validated options describe. Its methods raise OperatorError.

    Attributes:
        out: the path that the study file will have.
        cluster: the cluster that the study must suit; None without a node's configuration.
        images: the name and the source of this site's dataset of images; None unless the study classifies images.
    """

    name: StudyName
    out: Path
    options: _Options
    site: LocalSite
    cluster: StartCheck | None
    images: tuple[str, Data] | None

    def draft(self) -> tuple[Draft, list[Data]]:
        """Return the draft with its bundle and its sites, and the other sites' data that was considered for it."""
        options = self.options
        other_data: list[Data] = []
        if options.evaluated is not None:
            draft = draft_evaluation(
                self.name, options.evaluated, self.cluster, dataset=options.own_data, sites=options.sites
            )
            return draft, other_data

        if options.source is not None:
            draft = self._from_study_file(options.source)
        elif self.images is not None:
            dataset, own = self.images
            draft, other_data = self._from_images(dataset, own)
        elif options.template == "statistics":
            draft = self._from_statistics_template()
        elif options.template == "analysis":
            draft = self._from_analysis_template()
        elif options.label is not None:
            draft, other_data = self._from_table(options.label)
        else:
            draft = self._from_code()

        draft = options.code.attach_bundle(draft, self.out, options.source)
        draft = choose_sites(
            draft, options.sites, self.out, validation_only=options.validation_only, are_all=options.all_sites
        )
        return draft, other_data

    def _from_study_file(self, source: Path) -> Draft:
        code_dir = self._code_dir or source.absolute().parent
        return draft_from_study(self.name, source, code_dir)

    def _from_images(self, dataset: str, own: Data) -> tuple[Draft, list[Data]]:
        """Return the draft of an image classifier, and the other sites' images."""
        from appliance.cli.scaffold.from_images import ImageChoices, ImageDraftJob  # noqa: PLC0415 - needs Pillow

        labels = self.options.labels
        if labels.tables:
            paths = [data_lookup.given_path(given, "images") for given in self.options.datasets[1:]]
            others = [Data(source="images", path=path) for path in paths]
            own, *others = labels.apply([own, *others])
            if self.site.config is not None and self.site.config.data.get(dataset) != own:
                click.echo(
                    format_warning("training reads labels, columns and values in node.toml: set them."), err=True
                )
        else:
            others = self._find_other_data(dataset, own)

        code_dir = self._code_dir
        if code_dir is None and self.site.config is None:
            code_dir = Path()

        options = self.options
        choices = ImageChoices(
            classes=options.classes, label=options.label, has_code=options.template is not None, **options.for_images
        )
        job = ImageDraftJob(
            name=self.name, datasets=[own, *others], target=self._target(dataset), choices=choices, code_dir=code_dir
        )
        return _run_draft_job(job, self.site), others

    def _from_table(self, label: str) -> tuple[Draft, list[Data]]:
        """Return the draft of a tabular model, and the other sites' tables."""
        from appliance.cli.scaffold.feature_choice import FeatureChoices  # noqa: PLC0415 - needs PyArrow
        from appliance.cli.scaffold.from_descriptions import DescribedTableJob  # noqa: PLC0415
        from appliance.cli.scaffold.from_table import TableDraftJob  # noqa: PLC0415
        from appliance.cli.scaffold.split_choice import SplitChoices  # noqa: PLC0415
        from appliance.cli.scaffold.tabular_plan import TableChoices  # noqa: PLC0415

        choices = TableChoices(
            label=label,
            classes=self.options.classes,
            is_regression=self.options.is_regression,
            hash_categories=self.options.hash_categories,
            has_trees=self.options.model == "trees",
            where=self.options.where,
            features=FeatureChoices(**self.options.for_features),
            split=SplitChoices(**self.options.for_split),
        )
        job: DraftJob
        if described := self._find_descriptions():
            job = DescribedTableJob(
                name=self.name,
                datasets=[],
                target=self._target(described.dataset),
                sites=described,
                choices=choices,
                validation_only=self.options.validation_only,
            )
            return _run_draft_job(job, self.site), []

        dataset, table = self._find_own_table()
        others = self._find_other_data(dataset, table)
        job = TableDraftJob(name=self.name, datasets=[table, *others], target=self._target(dataset), choices=choices)
        return _run_draft_job(job, self.site), others

    def _from_statistics_template(self) -> Draft:
        from appliance.cli.scaffold.analysis_columns import AnalysisChoices  # noqa: PLC0415 - needs PyArrow
        from appliance.cli.scaffold.analysis_from_descriptions import DescribedStatisticsJob  # noqa: PLC0415
        from appliance.cli.scaffold.analysis_from_table import StatisticsDraftJob  # noqa: PLC0415

        options = self.options
        choices = AnalysisChoices(
            label=options.label,
            classes=options.classes,
            is_regression=options.is_regression,
            where=options.where,
            **options.for_statistics,
        )
        job: DraftJob
        if described := self._find_descriptions():
            job = DescribedStatisticsJob(
                name=self.name,
                datasets=[],
                target=self._target(described.dataset),
                sites=described,
                choices=choices,
                asks=options.is_interactive,
            )
            return _run_draft_job(job, self.site)

        dataset, table = self._find_own_table()
        job = StatisticsDraftJob(
            name=self.name, datasets=[table], target=self._target(dataset), choices=choices, asks=options.is_interactive
        )
        return _run_draft_job(job, self.site)

    def _from_analysis_template(self) -> Draft:
        from appliance.cli.scaffold.analysis_from_table import PluginDraftJob  # noqa: PLC0415 - needs PyArrow

        dataset, table = self._find_own_table()
        code_dir = self._code_dir or Path()
        job = PluginDraftJob(name=self.name, datasets=[table], target=self._target(dataset), code_dir=code_dir)
        return _run_draft_job(job, self.site)

    def _from_code(self) -> Draft:
        """Return the draft for a Flower app, a training template or an existing task."""
        options = self.options
        dataset = data_lookup.find_dataset(self.site.config, self.name, options.own_data, options.task)
        target = self._target(dataset)
        return options.code.draft(
            self.out, self.site, target, template=options.template, task=str(options.task), classes=options.classes
        )

    @property
    def _code_dir(self) -> Path | None:
        """The directory of --bundle, or else the node's ``studies.code``; None if neither is set."""
        if self.options.code.bundle is not None:
            return self.options.code.bundle
        if self.site.config is None:
            return None
        return self.site.config.studies.code

    def _target(self, dataset: str) -> Target:
        """Return the dataset, the number of sites and the protocol version that the study is written for."""
        cluster = self.cluster
        if cluster is None:
            return Target(data=dataset, members=len(self.options.sites) or MIN_UPDATES)

        if cluster.is_node_running:
            protocol = cluster.protocol
        else:
            protocol = cluster.config.cluster.protocol
        sites = self.options.sites or cluster.members
        return Target(data=dataset, members=len(sites), protocol=protocol)

    def _find_descriptions(self) -> DescribedSites | None:
        """Return the descriptions to draft from; None if the draft reads tables."""
        options = self.options
        if options.from_descriptions:
            return fetch_descriptions(self.cluster, self.name, options.own_data, options.sites)
        if self.cluster is None or options.names_files:
            return None

        substitute = substitute_descriptions(self.cluster, self.name, options.own_data, options.sites)
        if substitute is None:
            return None
        described, reason = substitute
        click.echo(
            wrap(f"{reason}, so the draft uses the sites' published descriptions.", "Note: ", indent=2), err=True
        )
        return described

    def _find_own_table(self) -> tuple[str, Data]:
        """Return the name by which the study refers to its table, and the table with the sheet of --sheet."""
        dataset, table = data_lookup.find_table(self.site.config, self.name, self.options.own_data)
        return dataset, data_lookup.with_sheet(table, self.options.sheet)

    def _find_other_data(self, dataset: str, own: Data) -> list[Data]:
        """Return the data of the other sites that --data names, or whose nodes are on this machine."""
        other_paths = self.options.datasets[1:]
        local = data_lookup.local_data(self.site, dataset, own, self.options.sites)
        return data_lookup.other_data(own, other_paths, local)


def _review_and_write(
    draft: Draft,
    out: Path,
    site: LocalSite,
    cluster: StartCheck | None,
    *,
    has_images: bool,
    has_other_data: bool,
    is_interactive: bool,
) -> None:
    study = parse_valid_study(draft.text, out)
    _require_no_other_code(draft.code)

    setup_warnings = _setup_warnings(study, site.config, site.file)
    if is_given("label"):
        setup_warnings += split_warnings(study, out)
    setup_warnings += site_warnings(study, cluster)
    _print_report(draft, [*draft.warnings, *setup_warnings])
    origin, remedy = _describe_copied_values(study, has_images=has_images, has_other_data=has_other_data)
    _confirm_copy(out, draft.copied, origin, remedy, is_interactive=is_interactive)

    _write_draft(draft, study, out, is_interactive=is_interactive)
    _print_next_steps(study, out, site)


def _run_draft_job(job: DraftJob, site: LocalSite) -> Draft:
    """Run a job, and return its draft. A job's result is untrusted, so no path or code is taken from it."""
    result = run_job(job, site)
    return Draft(
        text=result.text,
        report=result.report,
        warnings=result.warnings,
        copied=result.copied,
        code=job.template_files(),
    )


def _write_draft(draft: Draft, study: Study, out: Path, *, is_interactive: bool) -> None:
    if draft.bundle is not None:
        task_type(study.task).validate_bundle(draft.bundle)
        if is_interactive and not click.confirm("Put these files into the study?", err=True):
            raise OperatorError("nothing was written; move the files that must stay at this site out of the directory")
        replaces = is_given("force") or out.exists()
        directory = write_copy(draft.bundle, draft.source, out, replaces=replaces)
        click.echo(f"Copied them to {directory}, which study start sends.")

    files = {**draft.code, out: draft.text}
    for path, content in files.items():
        _write(path, content)


def _is_any_given(options: Sequence[str]) -> bool:
    return any(is_given(option) for option in options)


def _validate_options(options: _Options, *, has_images: bool) -> None:
    """Raise UsageError if an option lacks another option that it needs, or two options exclude each other."""
    if options.evaluated is not None:
        _validate_evaluation_options(options)
        return

    if not has_images:
        _validate_options_without_images(options)
    elif _is_any_given((*_TABLE_OPTIONS, *_FEATURE_OPTIONS, "model", "time", "no_group")):
        raise click.UsageError("images take no options for a table's model, features or split, except --group")
    _validate_column_options(options, has_images=has_images)
    _validate_row_options(options, has_images=has_images)
    _validate_statistics_options(options)
    if not has_images:
        _require_one_source(options)
    _validate_task_options(options)


def _validate_evaluation_options(options: _Options) -> None:
    for parameter in click.get_current_context().command.params:
        if parameter.name and parameter.name not in _EVALUATION_OPTIONS and is_given(parameter.name):
            raise click.UsageError(f"--evaluate keeps the finished study's task; remove {parameter.opts[0]}")
    if len(options.datasets) > 1:
        raise click.UsageError("--evaluate takes one --data, the name that the dataset has at every site")


def _validate_column_options(options: _Options, *, has_images: bool) -> None:
    if is_given("group") and is_given("no_group"):
        raise click.UsageError("give only one of --group and --no-group")
    if options.is_tabular_model:
        return

    if _is_any_given(("features", "excluded", "no_group")):
        raise click.UsageError("--feature, --exclude and --no-group need --label, and no --template")
    if is_given("group") and not has_images:
        raise click.UsageError("--group needs --label and no --template, or --data images:DIR")
    if options.template != "statistics" and _is_any_given(("time", "as_categories", "as_numbers")):
        raise click.UsageError("--time, --category and --number need --label, or --template statistics")


def _validate_row_options(options: _Options, *, has_images: bool) -> None:
    if is_given("where") and is_given("source"):
        raise click.UsageError("--from copies the cohort too; remove --where, and edit task.options.where in the copy")
    if _is_any_given(("where", "from_descriptions")) and (has_images or not options.is_built_in_for_tables):
        raise click.UsageError("--where and --from-descriptions need a table's --label, or --template statistics")
    if options.from_descriptions and options.names_files:
        raise click.UsageError("--from-descriptions takes one --data, a dataset's name, and no --sheet")
    if options.validation_only and options.template in _ANALYSIS_TEMPLATES:
        raise click.UsageError("no site trains in an analysis; remove --validation-only")

    is_statistics = options.template == "statistics"
    if is_given("is_count") and (not is_statistics or options.label is not None):
        raise click.UsageError("--count needs --template statistics, and no --label")
    until = options.for_statistics["until"]
    if until is not None and not (is_statistics and is_given("time") and 0 < until < math.inf):
        raise click.UsageError("--until takes a positive number, and needs --template statistics and --time")


def _validate_statistics_options(options: _Options) -> None:
    if options.template != "statistics" and _is_any_given(("terms", "event", "references")):
        raise click.UsageError("--term, --event and --reference need --template statistics")
    if is_given("event"):
        if options.label is None or is_given("classes"):
            raise click.UsageError("--event needs --label, and no --class")

    reads_table = options.label is not None or options.template in _ANALYSIS_TEMPLATES
    if is_given("sheet") and not reads_table:
        raise click.UsageError("--sheet needs --label, or an analysis")
    if options.for_statistics["time"] is not None and options.label is None:
        raise click.UsageError("--time needs the column of the event: add --label COLUMN")
    if options.template == "statistics" and is_given("hash_categories"):
        raise click.UsageError("an analysis lists the values of its categories; remove --hash-categories")


def _validate_options_without_images(options: _Options) -> None:
    if options.labels.tables:
        raise click.UsageError("--labels needs --data images:DIR")
    if len(options.datasets) > 1 and not options.is_tabular_model:
        raise click.UsageError("--data can be repeated only for images, or with --label and no --template")

    takes_classes = options.label is not None or options.template == "pytorch"
    if is_given("classes") and not takes_classes:
        raise click.UsageError("--class needs --label, images, or --template pytorch")

    only_for_images = [option for option in _IMAGE_OPTIONS if option not in _SPLIT_OPTIONS]
    if options.task == IMAGE_TASK or _is_any_given(only_for_images):
        raise click.UsageError(
            f"--task {IMAGE_TASK}, --architecture, --weights, --freeze and --size are for a new study of "
            "images: give --data images:DIR, or the --config of a node that has images"
        )


def _require_one_source(options: _Options) -> None:
    """Raise UsageError unless exactly one option says what the study is made from."""
    alternatives = [options.template, options.task, options.source, options.code.flower]
    if options.template != "statistics":  # that template takes --label as its outcome
        alternatives.append(options.label)

    given = [value for value in alternatives if value is not None]
    if len(given) != 1:
        raise click.UsageError(
            "give one of --label COLUMN (for a table), --template, --task, --from, --evaluate and --flower"
        )


def _validate_task_options(options: _Options) -> None:
    if options.task == "tabular":
        raise click.UsageError("for the task tabular, give --label COLUMN instead of --task")
    if options.label is None and _is_any_given(_TABLE_OPTIONS):
        raise click.UsageError("--regression, --classification and --hash-categories need --label")

    if is_given("model") and not options.is_tabular_model:
        raise click.UsageError("--model needs --label, and no --template")

    if is_given("classes") and options.is_regression:
        raise click.UsageError("regression has no classes; remove --class or --regression")
    if is_given("template") and _is_any_given(_NETWORK_OPTIONS):
        raise click.UsageError("a template's code defines its network; remove --architecture, --weights and --freeze")
    if options.source and options.own_data:
        raise click.UsageError("--from keeps the study's dataset; remove --data")


def _validate_name(name: str) -> StudyName:
    message = (
        f"the name {name!r} must be 1 to 63 lowercase letters, digits, dots, hyphens or underscores, and begin "
        "with a letter or a digit"
    )
    if not name.isprintable():
        raise OperatorError(message)

    try:
        return msgspec.convert(name, StudyName)
    except msgspec.ValidationError:
        raise OperatorError(message) from None


def _output_path(name: str, source: Path | None, *, force: bool) -> Path:
    out = Path(f"{name}.toml")
    if force or not os.path.lexists(out):
        return out

    updates_source = source is not None and source.resolve() == out.resolve()
    if not updates_source:
        raise OperatorError(f"{out} exists; choose another name, or overwrite it with --force")
    return out


def _load_config(file: Path) -> Config | None:
    """Return the node's configuration; None if the user has named no file, and the default file does not exist."""
    is_default = click.get_current_context().get_parameter_source("file") is ParameterSource.DEFAULT
    if is_default and not os.path.exists(file):
        return None
    return load(file)


def _is_label_of_table(options: _Options, config: Config | None) -> bool:
    """Return whether --label names a column of a tabular dataset, and not of a table of images' labels."""
    given = options.own_data
    if options.label is None or options.labels.tables:
        return False
    if given is not None and given.startswith("images:"):
        return False

    datasets = config.data if config else {}
    if given is None:
        return any(data.source == "table" for data in datasets.values())
    return given not in datasets or datasets[given].source != "images"


def _setup_warnings(study: Study, config: Config | None, file: Path) -> list[str]:
    """Return what keeps this node from starting the study, or from keeping its update private."""
    task = study.task
    is_plugin = ":" in task.name and not task.bundle
    if config is None:
        assumption = f"{MIN_UPDATES} or more sites with the dataset {task.data}"
        if is_plugin:
            assumption += ", and this directory as studies.code (init --task-folder .)"
        return [f"without --config, the study assumes {assumption}."]

    warnings = []
    if study.includes(config.node) and task.data not in config.data and not task_type(task).is_started_by_site:
        warnings.append(f"{file} has no dataset {task.data}: add [data.{task.data}] with its source and path.")
    if is_plugin and config.studies.code is None:
        warnings.append(
            f'to find the code, each node.toml needs code = "{Path.cwd()}" under [studies], and a restart. '
            "init --task-folder sets it."
        )

    if study.privacy.exchange != "sum":
        warnings.append(
            f'the leader reads each update: secure aggregation needs {MIN_UPDATES} sites, and exchange = "sum".'
        )
    elif not study.kind.has_model and study.privacy.trusted_sites:
        warnings.append(f"with fewer than {MIN_UPDATES} sites, the totals reveal each site's own sums.")
    return warnings


def _require_no_other_code(code: Mapping[Path, str]) -> None:
    """Raise OperatorError if a template's code would overwrite a file with other content."""
    for path, text in code.items():
        if os.path.lexists(path) and not _has_content(path, text):
            raise OperatorError(f"{path} exists; choose another name, or keep this code with --from or --task")


def _has_content(path: Path, text: str) -> bool:
    is_readable = os.access(path, os.R_OK) and path.is_file()
    return is_readable and path.read_bytes() == text.encode()


def _wrap(heading: str, text: str) -> str:
    prefix = f"{escape_unprintable(heading):11} "
    return wrap(escape_unprintable(text), prefix, indent=12)


def _print_report(draft: Draft, warnings: list[str]) -> None:
    for heading, text in draft.report:
        click.echo(_wrap(heading, text))
    for warning in warnings:
        click.echo(format_warning(escape_unprintable(warning)), err=True)


def _describe_copied_values(study: Study, *, has_images: bool, has_other_data: bool) -> tuple[str, str]:
    """Return where the copied values come from, and how to copy none."""
    if has_images:
        return "the directories above", "name the classes with --class"

    origin = "the tables above" if has_other_data else "this site's table"
    if study.kind.has_model:
        return origin, "use --hash-categories and --class"
    return origin, "choose other columns with --term"


def _confirm_copy(
    out: Path, copied: Mapping[str, list[str]], origin: str, remedy: str, *, is_interactive: bool
) -> None:
    if not copied:
        return

    text = f"{out} will contain these values from {origin}. All members can read them once the study starts."
    click.echo(format_warning(text), err=True)
    for column, values in copied.items():
        shown = ", ".join(values[:_MAX_SHOWN_VALUES])
        more = len(values) - _MAX_SHOWN_VALUES
        if more > 0:
            shown += f" and {more} more"
        click.echo(_wrap(f"  {column}:", shown), err=True)

    if is_interactive and not click.confirm("Copy them?", err=True):
        raise OperatorError(f"nothing was written; to copy no values, {remedy}")


def _write(path: Path, text: str) -> None:
    require_trusted_output(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
    except OSError as error:
        raise OperatorError(f"{path}: can't be written ({error.strerror})") from None


def _can_approve(study: Study, site: LocalSite) -> bool:
    """Return whether the user can give the approval that ``study start`` includes."""
    if site.config is None or is_automatic(study, site.config.studies):
        return True

    approvals = site.file.parent / APPROVALS_DIR
    if os.path.exists(approvals):
        return os.access(approvals, os.W_OK)
    return os.access(approvals.parent, os.W_OK)


def _print_next_steps(study: Study, out: Path, site: LocalSite) -> None:
    config = site.config
    program = program_command()
    option = config_argument()
    click.echo(f"Wrote {out}. Review it, and then:")
    can_read_data = config is None or not is_forbidden(config, study.task.data)
    if can_read_data:
        click.echo(f"  {program} check {out}{option}")

    if task_type(study.task).is_started_by_site:
        if config:
            socket = shlex.quote(os.path.relpath(config.state / SOCKET))
        else:
            socket = "STATE/site/site.sock"
        script_name = study.task.options.get("script", "SCRIPT")
        script = shlex.quote(str(script_name))
        click.echo(f"  {program} run --no-trainer{option} &  # at each site")
        click.echo(f"  P2PFL_SITE={socket} python {escape_unprintable(script)} {study.name} &  # at each site")

    if can_read_data and _can_approve(study, site):
        click.echo(f"  {program} study start {out} --wait{option}")
    else:
        click.echo(f"  {program} study propose {out}{option}")
    if not study.kind.has_model:
        click.echo(f"  {program} study result {study.name}{option}")
