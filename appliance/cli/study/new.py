"""``p2pfl-node study new``: writes a study file from a table, images, a template, a task or another study."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from appliance.cli.check.start import StartCheck
from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.scaffold.from_code import TEMPLATES
from appliance.cli.shared.label_options import label_options
from appliance.cli.shared.options import FILE, config_option
from appliance.cli.study import data_lookup
from appliance.cli.study.code_options import code_options
from appliance.cli.study.new_drafter import Drafter
from appliance.cli.study.new_options import ANALYSIS_TEMPLATES, NewOptions, validate_options
from appliance.cli.study.new_output import review_and_write
from appliance.cli.study.site_options import resolve_sites
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.config.config import Config, load


@click.command(name="new", short_help="Write a study file from a table, images, code or an app.")
@config_option
@click.argument("name")
@click.option("--label", metavar="COLUMN", help="Predict this column from the others; or an outcome or event.")
@click.option(
    "--model",
    type=click.Choice(["network", "trees"]),
    help="With --label: a neural network, or gradient-boosted trees.  [default: network]",
)
@click.option("--epsilon", type=float, metavar="E", help="With --label: train with differential privacy.")
@click.option(
    "--range",
    "bounds",
    type=(float, float),
    metavar="MIN MAX",
    help="The bounds of a regression's target. --epsilon needs them.",
)
@click.option(
    "--template",
    type=click.Choice([*TEMPLATES, *ANALYSIS_TEMPLATES]),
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
@click.option(
    "--weights",
    metavar="PATH",
    type=FILE,
    multiple=True,
    help="Pin a file or a directory that the code loads; repeat for each. Images: a safetensors file in studies.code.",
)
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
    copy. --flower runs the app at this site, to record what its ServerApp sends. The files of --weights are not
    sent: this site's studies.code gets a copy, and NAME.files has them for the other sites.

    --template statistics writes an analysis with a summary table. With --label it adds a regression, and with --time
    too, survival curves and a Cox regression. If the first --term is a category, it groups the summary and the curves.
    If the event or a term's type is ambiguous, it asks on a terminal, and otherwise names the option.
    """
    name = _validate_name(name.removesuffix(".toml"))
    site = LocalSite(file=file, config=_load_config(file))
    options = NewOptions.parse(values)

    images = None
    if options.allows_images and not _is_label_of_table(options, site.config):
        images = data_lookup.find_images(site.config, name, options.own_data)
    has_images = images is not None
    validate_options(options, has_images=has_images)

    out = _output_path(name, options.source, force=options.force)
    cluster = StartCheck.observe(site.config) if site.config else None
    sites = resolve_sites(cluster, options.sites, options.validation_only, all_sites=options.all_sites)
    options = replace(options, sites=sites)
    drafter = Drafter(name=name, out=out, options=options, site=site, cluster=cluster, images=images)
    draft, other_data = drafter.draft()

    review_and_write(
        draft,
        out,
        site,
        cluster,
        has_images=has_images,
        has_other_data=bool(other_data),
        is_interactive=options.is_interactive,
    )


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


def _is_label_of_table(options: NewOptions, config: Config | None) -> bool:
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
