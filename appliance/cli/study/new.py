"""``p2pfl-node study new``: writes a study file from a table, images, a template, a task or another study."""

import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from appliance.cli.check.start import StartCheck
from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.jobs.runner import run_job
from appliance.cli.jobs.trainer_links import require_trusted_output
from appliance.cli.scaffold.draft import Draft
from appliance.cli.scaffold.draft_job import DraftJob
from appliance.cli.scaffold.from_bundle import write_copy
from appliance.cli.scaffold.from_code import TEMPLATES, draft_from_study
from appliance.cli.scaffold.site_choice import choose_sites
from appliance.cli.scaffold.study_text import Target
from appliance.cli.shared.disclosure import format_warning
from appliance.cli.shared.options import FILE, config_argument, config_option, is_given, program_command
from appliance.cli.shared.wrapping import wrap
from appliance.cli.study.code_options import CodeOptions, code_options
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config, load
from appliance.config.local_sites import read_local_sites
from appliance.config.study_file import parse_valid_study
from appliance.config.task_types.registry import task_type
from appliance.protocol.settings import IMAGE_TASK, MIN_UPDATES, Data
from appliance.protocol.study import Study
from appliance.site.client import SOCKET

_TABLE_OPTIONS = ("is_regression", "hash_categories")
_NETWORK_OPTIONS = ("architecture", "weights", "freeze")
_ANALYSIS_TEMPLATES = ("statistics", "analysis")
_FOR_IMAGES = {(None, None), ("pytorch", None), (None, IMAGE_TASK)}
"""The values of --template and --task with which a dataset of images gives the classes."""
_STATISTICS_OPTIONS = ("time", "terms", "event", "references", "as_categories", "as_numbers")
_MAX_SHOWN_VALUES = 20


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
@click.option("--time", metavar="COLUMN", help="Statistics: the follow-up time, for survival curves and Cox.")
@click.option("--term", "terms", metavar="COLUMN", multiple=True, help="Statistics: repeat for each.  [default: all]")
@click.option("--event", metavar="VALUE", help="Statistics: the label's value that is the event.")
@click.option(
    "--reference", "references", metavar="COLUMN=VALUE", multiple=True, help="Statistics: a term's reference."
)
@click.option("--category", "as_categories", metavar="COLUMN", multiple=True, help="Statistics: a term that has codes.")
@click.option("--number", "as_numbers", metavar="COLUMN", multiple=True, help="Statistics: a term that has a slope.")
@click.option("--task", metavar="TASK", help="Use an existing task: ann, cnn, script or MODULE:FACTORY.")
@click.option("--from", "source", metavar="FILE", type=FILE, help="Copy a study file, and pin the code as it is now.")
@code_options
@click.option(
    "--data",
    "datasets",
    metavar="NAME|PATH",
    multiple=True,
    help="A dataset in node.toml, a table, or images:DIR. Repeat for other sites.  [default: the only dataset]",
)
@click.option("--sheet", metavar="NAME", help="The workbook's sheet.  [default: as in node.toml, or the first]")
@click.option("--site", "sites", metavar="NODE", multiple=True, help="Repeat for each site.  [default: any member]")
@click.option("--class", "classes", metavar="VALUE", multiple=True, help="Repeat for all classes, the positive last.")
@click.option("--regression/--classification", "is_regression", default=None, help="[default: inferred]")
@click.option("--hash-categories", is_flag=True, help="Copy no category values into the study.")
@click.option("--architecture", metavar="MODEL", help="Images: one of torchvision's classifiers.  [default: resnet18]")
@click.option("--weights", metavar="FILE", type=FILE, help="Images: pretrained weights (safetensors) in studies.code.")
@click.option("--freeze", is_flag=True, help="Images: train only the last layer.")
@click.option(
    "--size",
    type=int,
    metavar="PIXELS",
    help="Images: resize to this height and width.  [default: 224; 64 in a PyTorch template]",
)
@click.option("--group", metavar="REGEX", help="Images: split by the patient that this finds in the relative path.")
@click.option("--yes", "-y", is_flag=True, help="Copy values from the data, or code, without asking.")
@click.option("--force", is_flag=True, help="Overwrite NAME.toml. Changed code is never overwritten.")
def new(
    *,
    file: Path,
    name: str,
    label: str | None,
    model: str | None,
    template: str | None,
    task: str | None,
    source: Path | None,
    datasets: tuple[str, ...],
    sites: tuple[str, ...],
    classes: tuple[str, ...],
    is_regression: bool | None,
    hash_categories: bool,
    yes: bool,
    force: bool,
    sheet: str | None,
    **options: Any,
) -> None:
    """Write the study file NAME.toml. Give one of --label, --template, --task, --from and --flower; for images, none.

    With --label, the columns' types and the classes are inferred from this site's table, and from the other tables
    that init got for nodes on this machine. The study suits the cluster of the node's
    configuration; without one, a new cluster of at least three sites. Nothing is sent.

    For images, the classes are the subdirectories of this site's directory, and of the others that init got.

    With --site, only those members take part, and the quorum and the approvals follow from them. All members still
    store every model. Other sites get another training.seed.

    With --bundle or --flower, the study carries the .py, .toml and .yaml files of DIR, of which NAME.bundle gets a
    copy. --flower runs the app at this site, to record what its ServerApp sends.

    --template statistics writes an analysis with a summary table. With --label it adds a regression, and with --time
    too, survival curves and a Cox regression. If the first --term is a category, it groups the summary and the curves.
    If the event or a term's type is ambiguous, it asks on a terminal, and otherwise names the option.
    """
    data = datasets[0] if datasets else None
    name = _validate_name(name.removesuffix(".toml"))
    config, sites = _load_config(file), tuple(dict.fromkeys(sites))
    code = CodeOptions.take(options, has_code=bool(source or task or template not in (None, "statistics")))
    statistics, asks = {key: options.pop(key) for key in _STATISTICS_OPTIONS}, not yes and sys.stdin.isatty()
    is_for_images = not (label or source or code.flower) and (template, task) in _FOR_IMAGES
    images = _find_images(config, name, data) if is_for_images else None
    others: list[Data] = []
    if images is None:
        _validate_options_without_images(datasets, label=label, template=template, task=task)
    _validate_statistics_options(template, label=label, time=statistics["time"])
    sources = [None if template == "statistics" else label, template, task, source, code.flower]
    _validate_options([images] if images else sources, label=label, task=task, has_data=bool(source and data))
    out = _output_path(name, source, force=force)
    code_dir = code.bundle or (config.studies.code if config else None)
    target_for = partial(_target, _observe_cluster(config, sites), sites)
    site = LocalSite(file, config)
    if source is not None:
        draft = draft_from_study(name, source, code_dir or source.absolute().parent)
    elif images is not None:
        from appliance.cli.scaffold.from_images import ImageChoices, ImageDraftJob  # noqa: PLC0415 - needs Pillow

        dataset, own = images
        others = _other_data(own, datasets[1:], _local_data(config, file, dataset, own, sites))
        wanted = ImageChoices(classes, has_code=template is not None, **options)
        folder = code_dir if config or code.bundle else Path()
        draft = _draft(ImageDraftJob(name, [own, *others], target_for(dataset), choices=wanted, code_dir=folder), site)
    elif template in _ANALYSIS_TEMPLATES:
        from appliance.cli.scaffold.analysis_from_table import AnalysisChoices, PluginDraftJob, StatisticsDraftJob  # noqa: PLC0415 - needs PyArrow

        dataset, table = _with_sheet(*_find_table(config, name, data), sheet)
        if template == "statistics":
            chosen = AnalysisChoices(label, classes, is_regression, **statistics)
            draft = _draft(StatisticsDraftJob(name, [table], target_for(dataset), choices=chosen, asks=asks), site)
        else:
            draft = _draft(PluginDraftJob(name, [table], target_for(dataset), code_dir=code_dir or Path()), site)
    elif label is not None:
        from appliance.cli.scaffold.from_table import TableChoices, TableDraftJob  # noqa: PLC0415 - needs PyArrow

        dataset, table = _with_sheet(*_find_table(config, name, data), sheet)
        choices = TableChoices(label, classes, is_regression, hash_categories, has_trees=model == "trees")
        others = _other_data(table, datasets[1:], _local_data(config, file, dataset, table, sites))
        draft = _draft(TableDraftJob(name, [table, *others], target_for(dataset), choices=choices), site)
    else:
        target = target_for(_find_dataset(config, name, data, task))
        draft = code.draft(out, site, target, template=template, task=str(task), classes=classes)
    draft = code.attach(draft, out, source)
    draft = choose_sites(draft, sites, out)
    _review_and_write(draft, out, site, has_images=images is not None, has_others=bool(others), asks=asks)


def _review_and_write(
    draft: Draft, out: Path, site: LocalSite, *, has_images: bool, has_others: bool, asks: bool
) -> None:
    study = parse_valid_study(draft.text, out)
    _require_no_other_code(draft.code)
    _print_report(draft, [*draft.warnings, *_setup_warnings(study, site.config, site.file)])
    _confirm_copy(out, draft.copied, *_copy_origin(study, has_images=has_images, has_others=has_others), asks=asks)
    _write_draft(draft, study, out, asks=asks)
    _print_next_steps(study, out, site.config)


def _draft(job: DraftJob, site: LocalSite) -> Draft:
    """Run a job, and take only texts from its result."""
    result = run_job(job, site)
    return Draft(
        text=result.text,
        report=result.report,
        warnings=result.warnings,
        copied=result.copied,
        code=job.template_files(),
    )


def _write_draft(draft: Draft, study: Study, out: Path, *, asks: bool) -> None:
    if draft.bundle is not None:
        task_type(study.task).validate_bundle(draft.bundle)
        if asks and not click.confirm("Put these files into the study?", err=True):
            raise OperatorError("nothing was written; move the files that must stay at this site out of the directory")
        folder = write_copy(draft.bundle, draft.source, out, replaces=is_given("force") or out.exists())
        click.echo(f"Copied them to {folder}, which study start sends.")
    for path, content in {**draft.code, out: draft.text}.items():
        _write(path, content)


def _validate_statistics_options(template: str | None, *, label: str | None, time: str | None) -> None:
    if template != "statistics" and any(map(is_given, _STATISTICS_OPTIONS)):
        raise click.UsageError(
            "--time, --term, --event, --reference, --category and --number need --template statistics"
        )
    if is_given("event") and (label is None or is_given("classes")):
        raise click.UsageError("--event needs --label, and no --class")
    if is_given("sheet") and label is None and template not in _ANALYSIS_TEMPLATES:
        raise click.UsageError("--sheet needs --label, or an analysis")
    if time is not None and label is None:
        raise click.UsageError("--time needs the column of the event: add --label COLUMN")
    if template == "statistics" and is_given("hash_categories"):
        raise click.UsageError("an analysis lists the values of its categories; remove --hash-categories")


def _validate_options_without_images(
    datasets: Sequence[str], *, label: str | None, template: str | None, task: str | None
) -> None:
    if datasets[1:] and (label is None or template):
        raise click.UsageError("--data can be repeated only for images, or with --label and no --template")
    if is_given("classes") and label is None and template != "pytorch":
        raise click.UsageError("--class needs --label, images, or --template pytorch")
    if task == IMAGE_TASK or any(map(is_given, (*_NETWORK_OPTIONS, "size", "group"))):
        raise click.UsageError(
            f"--task {IMAGE_TASK}, --architecture, --weights, --freeze, --size and --group are for a new study of "
            "images: give --data images:DIR, or the --config of a node that has images"
        )


def _validate_options(sources: Sequence[object], *, label: str | None, task: str | None, has_data: bool) -> None:
    if sum(source is not None for source in sources) != 1:
        raise click.UsageError("give one of --label COLUMN (for a table), --template, --task, --from and --flower")
    if task == "tabular":
        raise click.UsageError("for the task tabular, give --label COLUMN instead of --task")
    if label is None and any(map(is_given, _TABLE_OPTIONS)):
        raise click.UsageError("--regression, --classification and --hash-categories need --label")
    if is_given("model") and (label is None or is_given("template")):
        raise click.UsageError("--model needs --label, and no --template")
    if is_given("classes") and click.get_current_context().params["is_regression"]:
        raise click.UsageError("regression has no classes; remove --class or --regression")
    if is_given("template") and any(map(is_given, _NETWORK_OPTIONS)):
        raise click.UsageError("a template's code defines its network; remove --architecture, --weights and --freeze")
    if has_data:
        raise click.UsageError("--from keeps the study's dataset; remove --data")


def _validate_name(name: str) -> StudyName:
    try:
        return msgspec.convert(name if name.isprintable() else "", StudyName)
    except msgspec.ValidationError:
        raise OperatorError(
            f"the name {name!r} must be 1 to 63 lowercase letters, digits, dots, hyphens or underscores, and begin "
            "with a letter or a digit"
        ) from None


def _output_path(name: str, source: Path | None, *, force: bool) -> Path:
    out = Path(f"{name}.toml")
    if os.path.lexists(out) and not force and not (source and source.resolve() == out.resolve()):
        raise OperatorError(f"{out} exists; choose another name, or overwrite it with --force")
    return out


def _load_config(file: Path) -> Config | None:
    is_default = click.get_current_context().get_parameter_source("file") is ParameterSource.DEFAULT
    return None if is_default and not os.path.exists(file) else load(file)


def _observe_cluster(config: Config | None, sites: Sequence[str]) -> StartCheck | None:
    cluster = None if config is None else StartCheck.observe(config)
    if cluster is not None and (unknown := set(sites).difference(cluster.members)):
        raise OperatorError(f"--site: {min(unknown)} is not a member; the members are {format_names(cluster.members)}")
    return cluster


def _target(cluster: StartCheck | None, sites: Sequence[str], dataset: str) -> Target:
    if cluster is None:
        return Target(dataset, len(sites) or MIN_UPDATES)
    protocol = cluster.config.cluster.protocol if cluster.studies is None else cluster.protocol
    return Target(dataset, len(sites or cluster.members), protocol)


def _choose(datasets: Mapping[str, Data], study: str) -> str:
    if len(datasets) > 1 and study not in datasets:
        raise OperatorError(f"this site has the datasets {', '.join(sorted(datasets))}; choose one with --data NAME")
    return study if study in datasets else next(iter(datasets))


def _find_table(config: Config | None, study: str, given: str | None) -> tuple[str, Data]:
    """Return the name by which the study refers to a table, and the table to read."""
    tables = {key: data for key, data in (config.data if config else {}).items() if data.source == "table"}
    if given in tables:
        return given, tables[given]
    if given is None:
        if not tables:
            raise OperatorError("no table was found; give --data FILE, or the --config of a node that has a table")
        dataset = _choose(tables, study)
        return dataset, tables[dataset]
    path = Path(os.path.expanduser(given.removeprefix("table:")))
    if not os.path.exists(path):
        raise OperatorError(
            f"{given} is neither a file nor a table of this site ({', '.join(tables) or 'it has none'})"
        )
    if same := {key: data for key, data in tables.items() if data.path and data.path.resolve() == path.resolve()}:
        dataset = study if study in same else next(iter(same))
        return dataset, same[dataset]
    if not tables:
        return study if config else "table", Data("table", path)  # init names its dataset "table"
    dataset = _choose(tables, study)
    return dataset, msgspec.structs.replace(tables[dataset], path=path, shards=1)


def _with_sheet(dataset: str, table: Data, sheet: str | None) -> tuple[str, Data]:
    if sheet is None or sheet == table.sheet:
        return dataset, table
    click.echo(
        format_warning(f'training and analyses read the sheet of node.toml: set sheet = "{sheet}" there.'), err=True
    )
    return dataset, msgspec.structs.replace(table, sheet=sheet)


def _find_images(config: Config | None, study: str, given: str | None) -> tuple[str, Data] | None:
    """Return the name by which the study refers to its images, and their source; None if its data is not images."""
    datasets = config.data if config else {}
    images = {key: data for key, data in datasets.items() if data.source == "images"}
    if not given or given in datasets:
        dataset = given or (_choose(datasets, study) if images else "")
        return (dataset, images[dataset]) if dataset in images else None
    path = Path(os.path.expanduser(given.removeprefix("images:")))
    if not given.startswith("images:") and not (path.is_dir() and (images or not is_given("template"))):
        return None
    if same := {key: data for key, data in images.items() if data.path and data.path.resolve() == path.resolve()}:
        return next(iter(same.items()))
    return _choose(images, study) if images else study if config else "images", Data("images", path)


def _local_data(config: Config | None, file: Path, dataset: str, own: Data, sites: Sequence[str]) -> list[Data]:
    """Return a dataset's sources at the other nodes that ``init`` created here, if ``own`` is this node's."""
    found = []
    for path in read_local_sites(file) if config and config.data.get(dataset) == own else ():
        try:
            other = load(path)
            found.append(other.data.get(dataset) if not sites or other.node in sites else None)
        except OperatorError as error:
            click.echo(format_warning(f"the study may not suit another site: {error}"), err=True)
    return [data for data in found if data and data.source == own.source]


def _other_data(own: Data, given: Sequence[str], local: Sequence[Data]) -> list[Data]:
    """Return the data of other sites, each once. That of a local node keeps the mapping of its node.toml."""
    paths = [Path(os.path.expanduser(each.removeprefix(f"{own.source}:"))) for each in given]
    if missing := [path for path in paths if not os.path.exists(path)]:
        raise OperatorError(f"{missing[0]}: does not exist")
    tables = [*(Data(own.source, path, sheet=own.sheet) for path in paths), *local, own]
    return [data for data in {each.path and each.path.resolve(): each for each in tables}.values() if data is not own]


def _find_dataset(config: Config | None, study: str, given: str | None, task: str | None) -> str:
    datasets = config.data if config else {}
    if task in {"ann", "cnn"}:
        datasets = {key: data for key, data in datasets.items() if data.source in {"digits", "mnist"}}
    if given is None:
        return _choose(datasets, study) if datasets else "digits"
    if datasets and given not in datasets:
        raise OperatorError(
            f"--data must name a dataset of this site that suits the task: {', '.join(sorted(datasets))}"
        )
    return given


def _setup_warnings(study: Study, config: Config | None, file: Path) -> list[str]:
    """Return what keeps this node from starting the study, or from keeping its update private."""
    warnings, task = [], study.task
    is_plugin = ":" in task.name and not task.bundle
    if config is None:
        code = ", and this directory as studies.code (init --task-folder .)" if is_plugin else ""
        return [f"without --config, the study assumes {MIN_UPDATES} or more sites with the dataset {task.data}{code}."]
    if task.data not in config.data and not task_type(task).is_started_by_site:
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
    for path, text in code.items():
        if os.path.lexists(path) and not (
            os.access(path, os.R_OK) and path.is_file() and path.read_bytes() == text.encode()
        ):
            raise OperatorError(f"{path} exists; choose another name, or keep this code with --from or --task")


def _wrap(heading: str, text: str) -> str:
    return wrap(escape_unprintable(text), f"{escape_unprintable(heading):11} ", indent=12)


def _print_report(draft: Draft, warnings: list[str]) -> None:
    for heading, text in draft.report:
        click.echo(_wrap(heading, text))
    for warning in warnings:
        click.echo(format_warning(escape_unprintable(warning)), err=True)


def _copy_origin(study: Study, *, has_images: bool, has_others: bool) -> tuple[str, str]:
    """Return where the copied values come from, and how to copy none."""
    if has_images:
        return "the directories above", "name the classes with --class"
    remedy = "use --hash-categories and --class" if study.kind.has_model else "choose other columns with --term"
    return "the tables above" if has_others else "this site's table", remedy


def _confirm_copy(out: Path, copied: Mapping[str, list[str]], origin: str, remedy: str, *, asks: bool) -> None:
    if not copied:
        return
    text = f"{out} will contain these values from {origin}. All members can read them once the study starts."
    click.echo(format_warning(text), err=True)
    for column, values in copied.items():
        more = len(values) - _MAX_SHOWN_VALUES
        shown = ", ".join(values[:_MAX_SHOWN_VALUES]) + (f" and {more} more" if more > 0 else "")
        click.echo(_wrap(f"  {column}:", shown), err=True)
    if asks and not click.confirm("Copy them?", err=True):
        raise OperatorError(f"nothing was written; to copy no values, {remedy}")


def _write(path: Path, text: str) -> None:
    require_trusted_output(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
    except OSError as error:
        raise OperatorError(f"{path}: can't be written ({error.strerror})") from None


def _print_next_steps(study: Study, out: Path, config: Config | None) -> None:
    program, option = program_command(), config_argument()
    click.echo(f"Wrote {out}. Review it, and then:")
    click.echo(f"  {program} check {out}{option}")
    if task_type(study.task).is_started_by_site:
        socket = shlex.quote(os.path.relpath(config.state / SOCKET)) if config else "STATE/site/site.sock"
        script = shlex.quote(str(study.task.options.get("script", "SCRIPT")))
        click.echo(f"  {program} run --no-trainer{option} &  # at each site")
        click.echo(f"  P2PFL_SITE={socket} python {escape_unprintable(script)} {study.name} &  # at each site")
    click.echo(f"  {program} study start {out} --wait{option}")
    if not study.kind.has_model:
        click.echo(f"  {program} study result {study.name}{option}")
