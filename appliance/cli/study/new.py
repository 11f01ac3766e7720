"""``p2pfl-node study new``: writes a study file from a table, images, a template, a task or another study."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from appliance.cli.shared.help_layout import Section
from appliance.cli.shared.label_options import label_options
from appliance.cli.shared.options import FILE, config_option
from appliance.cli.shared.script_command import (
    ScriptCommand,
    batch_size_option,
    better_option,
    epsilon_option,
    watch_option,
)
from appliance.cli.study import data_lookup
from appliance.cli.study.code_options import code_options
from appliance.cli.study.new_drafter import Drafter
from appliance.cli.study.new_options import ANALYSIS_TEMPLATES, NewOptions, validate_options
from appliance.cli.study.new_output import review_and_write
from appliance.cli.study.site_options import resolve_sites
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.config.config import Config, load
from appliance.drafting.from_code import TEMPLATES
from appliance.readiness.start import StartCheck
from appliance.trainer_jobs.local_site import LocalSite

_EXAMPLES = {
    "Send your own training script to the sites": "p2pfl-node study new first train.py --rounds 10 -- --lr 0.1",
    "Run that script again, with other arguments": "p2pfl-node study new faster --from first.toml -- --lr 0.3",
    "Predict a column of a table, with all sites": (
        "p2pfl-node study new risk --label death --model trees --all-sites"
    ),
    "Count the rows of a cohort": "p2pfl-node study new elderly --template statistics --count --where 'age>=65'",
    "Compute survival curves and a Cox regression": (
        "p2pfl-node study new survival --template statistics --label death --time days --term treatment --term age"
    ),
    "Classify images, which are in one subdirectory for each class": (
        "p2pfl-node study new lesions --data images:photos"
    ),
    "Run a Flower app": "p2pfl-node study new digits --flower app",
    "Validate a finished study's model on another dataset": (
        "p2pfl-node study new risk-external --evaluate risk --data registry"
    ),
}
_SECTIONS = [
    Section(
        title="Data and sites",
        names=["--data", "--site", "--all-sites", "--validation-only"],
        text="The quorum and the approvals follow from the sites that take part. All members still store every "
        "model. A study with other sites gets another training.seed.",
    ),
    Section(
        title="Tables, for a model or for statistics",
        names=[
            "--label",
            "--where",
            "--group",
            "--no-group",
            "--time",
            "--class",
            "--regression",
            "--category",
            "--number",
            "--sheet",
            "--from-descriptions",
        ],
        text="The columns' types and the classes are inferred from this site's table, and from the other tables "
        "that init got for nodes on this machine. If you can't read the table, or this site lacks the "
        "dataset, they come from the descriptions that the sites have published.",
    ),
    Section(
        title="A model of a table (--label)",
        names=[
            "--model",
            "--feature",
            "--exclude",
            "--hash-categories",
            "--threshold",
        ],
        text="All studies of one table validate on the same rows, whatever their label and features.",
    ),
    Section(
        title="Differential privacy",
        names=["--epsilon", "--no-noise", "--range", "--batch-size"],
        text="A SCRIPT must train with train_private, and its sites share no metrics.",
    ),
    Section(
        title="Statistics (--template statistics)",
        names=["--count", "--term", "--event", "--reference", "--until", "--validate", "--first", "--last"],
        text="The analysis has a summary table. --label adds a regression, which is logistic if the label has two "
        "values. With --time too, you get survival curves and a Cox regression. If the event or a term's type is "
        "ambiguous, the command asks on a terminal, and otherwise names the option that you need.",
    ),
    Section(
        title="An image classifier (a dataset of images)",
        names=["--architecture", "--size", "--freeze", "--compute-last-layer", "--labels", "--column", "--value"],
        text="The classes are the subdirectories of this site's directory, and of the other directories that "
        "init got. With a table of labels, they are the values in the column that --label names. The "
        "options --class, --group and --weights also apply to images.",
    ),
    Section(
        title="Templates and your own code",
        names=[
            "--template",
            "--task",
            "--bundle",
            "--include",
            "--weights",
            "--rounds",
            "--watch",
            "--better",
            "--alone",
        ],
        text="With SCRIPT, --bundle or --flower, the study carries the .py, .toml and .yaml files of DIR, and "
        "NAME.bundle gets a copy of them. --exclude PATH leaves some out. The files of --weights are not sent: "
        "this site's studies.code gets a copy, and NAME.files has them for the other sites.",
    ),
    Section(
        title="The packages of your code",
        names=["--package", "--requirements", "--python"],
        text="The study records the version of each package that its bundle imports, except PyTorch and the other "
        "dependencies of p2pfl-node. If the dataset's interpreter lacks some, your active environment may be used.",
    ),
    Section(
        title="A Flower app",
        names=["--flower", "--run-config", "--accept", "--digest"],
        text="The command runs the app at this site, to record what its ServerApp sends.",
    ),
    Section(
        title="From another study",
        names=["--from", "--evaluate"],
        text="For --evaluate, the running node provides the settings, and this command reads no rows. --data may "
        "name another dataset, and --where narrows the model's cohort.",
    ),
]


@click.command(
    cls=ScriptCommand,
    name="new",
    short_help="Write a study file from a table, images, code or an app.",
    examples=_EXAMPLES,
    sections=_SECTIONS,
)
@config_option
@click.argument("name")
@click.argument("words", metavar="[SCRIPT] [-- ARGUMENTS]", nargs=-1)
@click.option("--label", metavar="COLUMN", help="The column to predict. In statistics, the outcome or the event.")
@click.option(
    "--model",
    type=click.Choice(["network", "trees"]),
    help="Train a neural network, or gradient-boosted trees.  [default: network]",
)
@click.option(
    "--threshold",
    type=float,
    metavar="P",
    help="With two classes: predict the last one if its probability is at least P, and report sensitivity and "
    "specificity there. It also applies to images, --from and --evaluate.",
)
@epsilon_option
@click.option("--no-noise", is_flag=True, help="Let a script that calls train_private train without any privacy.")
@batch_size_option
@click.option(
    "--range",
    "bounds",
    type=(float, float),
    metavar="MIN MAX",
    help="The lowest and the highest value of the label. A regression with --epsilon needs them.",
)
@click.option(
    "--template",
    type=click.Choice([*TEMPLATES, *ANALYSIS_TEMPLATES]),
    help="Also write code for you to edit: a PyTorch task, a training script, LoRA fine-tuning, or an analysis. "
    "The template statistics needs no code.",
)
@click.option(
    "--feature",
    "features",
    metavar="COLUMN",
    multiple=True,
    help="A column that the model predicts from. Repeat for several.  [default: all usable columns]",
)
@click.option(
    "--exclude",
    "excluded",
    metavar="COLUMN|PATH",
    multiple=True,
    help="Don't use this column as a feature, or don't bundle this file or directory. Repeat for several.",
)
@click.option(
    "--group",
    metavar="COLUMN|REGEX",
    help="The column that identifies a person, so that nobody both trains and validates, or counts twice in "
    "statistics. For images, also a regular expression for the relative path.  [default: the dataset's id]",
)
@click.option("--no-group", is_flag=True, help="Split or count all rows individually, even if a person has several.")
@click.option("--first", metavar="COLUMN", help="Keep each person's first row by this column of dates or numbers.")
@click.option("--last", metavar="COLUMN", help="Keep each person's last row by this column.")
@click.option(
    "--time",
    metavar="COLUMN",
    help="For a model, validate on the rows that are latest in this column. In statistics, the column with the "
    "follow-up time.",
)
@click.option(
    "--where",
    metavar="CONDITION",
    multiple=True,
    help="Use only the rows that meet a condition, such as 'age>=65', 'age<=80' or sex=F. Repeat for several.",
)
@click.option("--count", "is_count", is_flag=True, help="Only count the rows.")
@click.option("--until", type=float, metavar="TIME", help="The time at which the survival curves end.")
@click.option("--validate", is_flag=True, help="Add the C-index or AUROC of the model, with each site left out.")
@click.option(
    "--term",
    "terms",
    metavar="COLUMN",
    multiple=True,
    help="A predictor in the regression. Repeat for several. If the first is a category, it groups the summary "
    "and the curves.  [default: all usable columns]",
)
@click.option("--event", metavar="VALUE", help="The value of the label which means that the event has happened.")
@click.option(
    "--reference",
    "references",
    metavar="COLUMN=VALUE",
    multiple=True,
    help="The category with which a predictor's other categories are compared. Repeat for several predictors.",
)
@click.option(
    "--category",
    "as_categories",
    metavar="COLUMN",
    multiple=True,
    help="Treat this column's values as categories, even if they look like numbers. Repeat for several.",
)
@click.option(
    "--number",
    "as_numbers",
    metavar="COLUMN",
    multiple=True,
    help="Treat this column's values as numbers, even if they look like codes. Repeat for several.",
)
@click.option("--task", metavar="TASK", help="Use an existing task: ann, cnn, script or MODULE:FACTORY.")
@click.option("--from", "source", metavar="FILE", type=FILE, help="Copy a study file, and pin the code as it is now.")
@click.option(
    "--evaluate",
    "evaluated",
    metavar="STUDY",
    help="Evaluate a finished study's best model on every row that is known not to have trained it.",
)
@code_options
@click.option("--rounds", type=click.IntRange(min=1), help="The number of rounds, without early stopping.")
@watch_option
@better_option
@click.option(
    "--alone",
    is_flag=True,
    help="After the study, each site also trains the script by itself. The result then says which sites gain.",
)
@click.option(
    "--data",
    "datasets",
    metavar="NAME|PATH",
    multiple=True,
    help="The name of a dataset in node.toml, the path of a table, or images:DIR. Repeat to add other sites' "
    "data.  [default: the only dataset]",
)
@click.option(
    "--from-descriptions",
    is_flag=True,
    help="Use the descriptions that the sites have published (see data list), and read no rows.",
)
@click.option(
    "--sheet",
    metavar="NAME",
    help="The sheet to read from an Excel workbook.  [default: as in node.toml, or the first]",
)
@click.option(
    "--site",
    "sites",
    metavar="NODE",
    multiple=True,
    help="A member that takes part. Repeat for each site.  [default: any member]",
)
@click.option("--all-sites", is_flag=True, help="Name every member, so that the study waits for all approvals.")
@click.option(
    "--validation-only",
    metavar="NODE",
    multiple=True,
    help="A site that validates the model, but never trains it. Without --site, all members take part.",
)
@click.option(
    "--class",
    "classes",
    metavar="VALUE",
    multiple=True,
    help="A class to predict. Repeat for every class, and give the positive class last.",
)
@click.option(
    "--regression/--classification",
    "is_regression",
    default=None,
    help="Treat the label as a number, or as a class.  [default: inferred from its values]",
)
@click.option(
    "--hash-categories", is_flag=True, help="Hash the values of categories, so that the study file lists none of them."
)
@label_options
@click.option(
    "--architecture", metavar="MODEL", help="The name of one of torchvision's classifiers.  [default: resnet18]"
)
@click.option(
    "--weights",
    metavar="PATH",
    type=FILE,
    multiple=True,
    help="Pin a file or a directory that the code loads. Repeat for several. For an image classifier, give a "
    "safetensors file in studies.code.",
)
@click.option("--freeze", is_flag=True, help="Change only the last layer.")
@click.option(
    "--compute-last-layer",
    is_flag=True,
    help="With --weights: compute the last layer from sums. This suits sites that lack classes, but a member can "
    "test far better whether an image took part.",
)
@click.option(
    "--size",
    type=int,
    metavar="PIXELS",
    help="Resize the images to this height and width.  [default: 224; 64 in a PyTorch template]",
)
@click.option("--yes", "-y", is_flag=True, help="Ask nothing, also before copying code or values into the study.")
@click.option("--force", is_flag=True, help="Overwrite NAME.toml. Changed code is never overwritten.")
def new(*, file: Path, name: str, **values: Any) -> None:
    """Write the study file NAME.toml. This command sends nothing to the other sites.

    Choose the kind of study with one of SCRIPT, --label, --template, --task, --flower, --from and --evaluate. A
    dataset of images needs none of them.

    SCRIPT is a training script, which each site's trainer starts with the ARGUMENTS. With --from, they replace all
    arguments of the original.

    The study suits the cluster in the node's configuration. Without a configuration, it suits a new cluster of at
    least three sites.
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
        raise OperatorError(f"{out} exists", remedy="choose another name, or overwrite it with --force")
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
