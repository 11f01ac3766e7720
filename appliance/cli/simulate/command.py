"""``p2pfl-node simulate``: runs a study on simulated sites, without nodes or a network."""

import contextlib
import dataclasses
import sys
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TextIO, get_args

import click
import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.script_metadata import DEFAULT_STEP_ROUNDS
from appliance.cli.init import RepeatableOption
from appliance.cli.shared.bundles import find_local_files, naming_draft, python_option, require_local_bundle
from appliance.cli.shared.help_layout import Section
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.key_notices import print_key_notices
from appliance.cli.shared.label_options import LabelOptions, label_options
from appliance.cli.shared.options import FILE, SiteData, digest_option, is_given
from appliance.cli.shared.script_command import (
    ScriptCommand,
    batch_size_option,
    better_option,
    epsilon_option,
    split_words,
    validate_epsilon,
    watch_option,
)
from appliance.cli.shared.unit_options import UnitOptions, unit_options
from appliance.cli.simulate.comparison import describe_results
from appliance.cli.simulate.directory import ARCHIVE_FILE, prepare_directory, write_directory
from appliance.cli.simulate.flags import (
    count_script_sites,
    validate_alone_flag,
    validate_config_flags,
    validate_data_flags,
    validate_encoding,
    validate_plots,
    validate_script_flags,
    validate_study_flags,
    validate_task_flags,
)
from appliance.cli.simulate.output import choose_main_metric, print_notices, print_result, suggest_watch
from appliance.cli.simulate.script import ScriptOptions, naming_omitted_files
from appliance.cli.simulate.sites import Sources, sites_of_nodes, sites_of_sources
from appliance.cli.study.data_lookup import find_dataset
from appliance.common.absence_reasons import format_names
from appliance.common.errors import (
    PYTHON_REMEDY,
    UNLISTED_PACKAGE_REMEDY,
    MissingPackageError,
    OperatorError,
    PinnedFilesError,
    prepare_command,
)
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning, wrap
from appliance.config.config import DEFAULT_PATH
from appliance.consent.privacy_limit import data_paths
from appliance.drafting.draft import Draft
from appliance.drafting.script_choices import choose_rounds, parse_watch
from appliance.drafting.study_text import Target
from appliance.drafting.weights_copy import linked_weights
from appliance.protocol.bundle import Bundle
from appliance.protocol.metrics import MetricDirection
from appliance.protocol.settings import DIRECTORY_DATASET, StrategyName
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_compression_error
from appliance.readiness.start import StartCheck
from appliance.simulation.jobs.epochs_job import ScriptEpochsJob
from appliance.simulation.jobs.limits import find_limits
from appliance.simulation.jobs.sites import SimulatedSites
from appliance.simulation.jobs.training_job import SimulationJob, SimulationResult, has_local_models
from appliance.simulation.site_group import FORK_SERVERS
from appliance.study_setup.base_model import BaseModel
from appliance.study_setup.initial_schema import missing_schema_warning, validate_initial_schema
from appliance.study_setup.start_rules import ANY_CLUSTER, ClusterFacts, validate_start
from appliance.study_setup.study_file import load_study, parse_valid_study, read_initial_model
from appliance.study_setup.study_variant import study_variant
from appliance.study_setup.tensor_file import load_bytes
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.local_site import LocalSite

DEFAULT_ROUNDS = 10


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Setup:
    """What the simulations of training and of an analysis both need.

    Attributes:
        nodes: the site of each ``--config``, which may have to consent to the study's code.
        digest, plots, alone, out: the values of these options.
        json_stream: where ``--json`` prints; None without that option.
    """

    study: Study
    bundle: Bundle | None
    sites: SimulatedSites
    cluster: ClusterFacts
    nodes: Sequence[LocalSite]
    digest: str
    plots: Path | None
    alone: bool
    out: Path | None
    json_stream: TextIO | None


@click.command(
    cls=ScriptCommand,
    examples={
        "Try a training script on three sites' directories": (
            "p2pfl-node simulate train.py --data a --data b --data c -- --lr 0.1"
        ),
        "See whether each site gains": "p2pfl-node simulate train.py --data a --data b --data c --alone",
        "Split one table among five sites": "p2pfl-node simulate risk.toml --data table:patients.csv --sites 5",
        "Compare two aggregation strategies on skewed data": (
            "p2pfl-node simulate digits.toml --alpha 0.3 --strategy mean --strategy median"
        ),
    },
    sections=[
        Section(title="Sites and their data", names=["--sites", "--data", "--id", "--held-out", "--alpha", "--config"]),
        Section(
            title="Training and results", names=["--rounds", "--watch", "--better", "--strategy", "--alone", "--plots"]
        ),
        Section(title="The results of a script", names=["--out", "--json"]),
        Section(title="A script that calls train_private", names=["--epsilon", "--batch-size", "--privacy-unit"]),
        Section(title="Tables", names=["--decimal", "--date-format", "--encoding", "--sheet"]),
        Section(title="Images with a table of labels", names=["--labels", "--column", "--value"]),
        Section(title="Your own code, or a Flower app", names=["--code", "--python", "--node-config", "--digest"]),
        Section(
            title="The files of SCRIPT, as in study new", names=["--bundle", "--include", "--exclude", "--weights"]
        ),
    ],
)
@click.argument("study_file", metavar="STUDY|SCRIPT", type=click.Path(path_type=Path))
@click.argument("words", metavar="[-- ARGUMENTS]", nargs=-1)
@click.option("--sites", type=click.IntRange(min=1), default=10, show_default=True, help="The number of sites.")
@click.option(
    "--data",
    cls=RepeatableOption,
    type=SiteData(),
    default="digits",
    show_default=True,
    multiple=True,
    help="The data to partition among the sites. Repeat it to give each site its own. A plain DIR is one site: a "
    "script finds it in P2PFL_DATA.",
)
@unit_options
@label_options
@click.option(
    "--alpha",
    type=click.FloatRange(min=0, min_open=True),
    help="Split the data non-IID, with Dirichlet(alpha) label skew; smaller is more skewed.  [default: IID]",
)
@click.option(
    "--rounds",
    type=click.IntRange(min=1),
    help=f"The number of rounds, without early stopping.  [default: the study's, the script's shared epochs, "
    f"{DEFAULT_STEP_ROUNDS} for a script that counts steps, or {DEFAULT_ROUNDS} for a study without a last round]",
)
@watch_option
@better_option
@epsilon_option
@batch_size_option
@click.option(
    "--strategy",
    "strategies",
    type=click.Choice(get_args(StrategyName)),
    multiple=True,
    metavar="NAME",
    help=f"Override the study's aggregation strategy with one of {', '.join(get_args(StrategyName))}. "
    "Repeat to compare several.",
)
@click.option("--plots", type=click.Path(path_type=Path), help="Write learning curves (PNG, SVG) to this directory.")
@click.option("--alone", is_flag=True, help="Also train at each site by itself, and compare the models.")
@click.option(
    "--out",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Run the code after the loop, and keep the model, the report and each site's files in this new directory.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON, and all else to standard error.")
@click.option("--code", type=click.Path(path_type=Path), help="The directory with the task's module or weights.")
@click.option(
    "--decimal", type=click.Choice([".", ","]), help="The decimal mark in the tables, like decimal in node.toml."
)
@click.option(
    "--date-format", metavar="FORMAT", help="The format of dates in the tables, like date_format in node.toml."
)
@click.option(
    "--encoding",
    metavar="NAME",
    callback=validate_encoding,
    help="The encoding of tables that are not Unicode, like encoding in node.toml.",
)
@click.option("--sheet", metavar="NAME", help="The sheet to read from Excel workbooks, like sheet in node.toml.")
@python_option("The interpreter for a bundle's script or Flower app.  [default: this one]")
@click.option(
    "--node-config",
    metavar="'KEY=VALUE ...'",
    multiple=True,
    help="The node config that a Flower app gets at one site. Repeat for each site.",
)
@click.option(
    "--config",
    "files",
    cls=RepeatableOption,
    type=FILE,
    default=DEFAULT_PATH,
    multiple=True,
    envvar="P2PFL_CONFIG",
    help="A site's node.toml, with its name, data and mappings; repeat it for each site. Without it, the node of "
    "P2PFL_CONFIG serves only for consent and for the initial model.",
)
@digest_option
@click.option("--bundle", "bundle_dir", metavar="DIR", type=FILE, help="The code's directory.  [default: the script's]")
@click.option("--include", metavar="PATTERN", multiple=True, help="Also take these files, such as config.json.")
@click.option("--exclude", metavar="PATH", type=FILE, multiple=True, help="Leave out this file or directory.")
@click.option("--weights", metavar="PATH", type=FILE, multiple=True, help="A file or a directory that the code loads.")
def simulate(
    *,
    files: Sequence[Path],
    digest: str,
    study_file: Path,
    words: tuple[str, ...],
    sites: int,
    data: Sequence[tuple[str, Path | None]],
    alpha: float | None,
    rounds: int | None,
    watch: str | None,
    better: MetricDirection | None,
    epsilon: float | None,
    batch_size: int | None,
    strategies: tuple[StrategyName, ...],
    plots: Path | None,
    alone: bool,
    out: Path | None,
    as_json: bool,
    code: Path | None,
    decimal: str | None,
    date_format: str | None,
    encoding: str | None,
    sheet: str | None,
    python: Path | None,
    node_config: tuple[str, ...],
    bundle_dir: Path | None,
    include: tuple[str, ...],
    exclude: tuple[Path, ...],
    weights: tuple[Path, ...],
    **parameters: Any,
) -> None:
    """Train STUDY or SCRIPT on simulated sites on this machine, and print the validation metrics per round.

    SCRIPT is a training script, whose name ends in .py. It needs no study file. Each site runs its present code with
    the ARGUMENTS, in the study that study new would write. There is one site for each --data, or else three.

    The simulation has a cluster's start rules, initial model, training and aggregation, but no nodes and no
    network. It names what it can't reproduce. It changes nothing at a site, and spends no privacy budget.

    The sites are those of --config. With --data, or without --config, they share the data of --data instead.
    It needs no node. If there is one, another member's code needs its consent, as for check.

    If STUDY is an analysis, it prints the result, and --plots writes the files of p2pfl-node study result.
    """
    validate_plots(plots)
    json_stream = _reserve_stdout() if as_json else None
    _, arguments = split_words(words, max_own=0)
    nodes = [LocalSite.find(file, is_required=is_given("files")) for file in files]
    data_replaces_config = len(files) <= 1 and is_given("data")
    has_node_sites = is_given("files") and not data_replaces_config
    if has_node_sites:
        validate_config_flags(len(files), sites)

    script = None
    if study_file.suffix == ".py":
        script = ScriptOptions(
            script=study_file,
            arguments=arguments or (),
            bundle=bundle_dir,
            include=include,
            exclude=exclude,
            weights=weights,
            watch=parse_watch(watch, better),
            epsilon=epsilon,
            batch_size=batch_size,
        )
        validate_epsilon(epsilon, batch_size)
        validate_script_flags()
        sites = len(files) if has_node_sites else count_script_sites(data, sites)
        draft, study = _draft_script(script, nodes, data, sites)
        bundle = draft.bundle
        code = click.get_current_context().with_resource(linked_weights(draft.weights))
    else:
        validate_study_flags(arguments)
        study = load_study(study_file)
        bundle = require_local_bundle(study, study_file)
    validate_task_flags(study, strategies)
    if out is not None:
        prepare_directory(out)

    if has_node_sites:
        simulated = sites_of_nodes(study, nodes)
        cluster = _cluster_facts(nodes, simulated)
    else:
        validate_data_flags(study, data, sites)
        format_options = {"decimal": decimal, "date_format": date_format, "encoding": encoding, "sheet": sheet}
        formats = {key: value for key, value in format_options.items() if value}
        labels = LabelOptions.parse(parameters)
        simulated = sites_of_sources(
            data,
            count=sites,
            alpha=alpha,
            formats=formats,
            node_configs=node_config,
            labels=labels,
            units=UnitOptions.parse(parameters),
        )
        cluster = ANY_CLUSTER
    if code is None:
        code = find_local_files(study, study_file, simulated.configs)
    allows_any_metric = script is not None and script.watch is None
    simulated = replace(simulated, code_dir=code, python=python, allows_any_metric=allows_any_metric)
    if is_given("files"):
        _print_unused_configs(nodes, simulated)

    setup = _Setup(
        study=study,
        bundle=bundle,
        sites=simulated,
        cluster=cluster,
        nodes=nodes,
        digest=digest,
        plots=plots,
        alone=alone,
        out=out,
        json_stream=json_stream,
    )
    with naming_draft(study_file), _adding_remedies(study, is_preparable=has_node_sites and script is None):
        if script is not None:
            with naming_omitted_files(draft), FORK_SERVERS.running():
                _simulate_script(setup, script, draft, rounds, strategies)
        elif study.kind.has_model:
            _simulate_training(setup, study_file, rounds, strategies)
        else:
            _simulate_analysis(setup)


def _reserve_stdout() -> TextIO:
    """Return standard output, and send all else that the command prints to standard error."""
    stdout = sys.stdout
    click.get_current_context().with_resource(contextlib.redirect_stdout(sys.stderr))
    return stdout


@contextlib.contextmanager
def _adding_remedies(study: Study, *, is_preparable: bool) -> Iterator[None]:
    """Give an error the remedy that applies to a simulation.

    Args:
        is_preparable: whether the sites would use what ``study prepare`` installs.
    """
    for_each_site = "once for each site, with its --config"
    try:
        yield
    except MissingPackageError as error:
        if not task_type(study.task).runs_program:
            raise error.with_remedy("install it in the Python environment of this command") from None
        if is_preparable and (study.task.requirements or study.task.packages) and not is_given("python"):
            remedy = f"{UNLISTED_PACKAGE_REMEDY}; otherwise, install the study's packages {for_each_site}"
            raise error.with_remedy(remedy, prepare_command(study.name)) from None
        raise error.with_remedy(PYTHON_REMEDY) from None
    except PinnedFilesError as error:
        remedy = "name a directory that has the study's files with --code DIR"
        if is_preparable and error.command and not is_given("code"):
            raise error.with_remedy(f"{remedy}, or {error.remedy} {for_each_site}", error.command) from None
        raise error.with_remedy(remedy) from None


def _draft_script(script: ScriptOptions, nodes: Sequence[LocalSite], data: Sources, sites: int) -> tuple[Draft, Study]:
    paths = [path for _, path in data if path]
    for node in nodes:
        if node.config is None:
            continue
        for dataset in node.config.data.values():
            paths += data_paths(dataset)

    name: str = DIRECTORY_DATASET
    if is_given("files") and not is_given("data"):
        try:
            name = find_dataset(nodes[0].config, script.study_file.stem, given=None, task=None)
        except OperatorError:  # its remedy is --data NAME, which this command lacks
            raise OperatorError(
                "this site has several datasets",
                remedy="choose one with p2pfl-node study new NAME SCRIPT --data DATASET, and simulate that study",
            ) from None
    return script.draft(Target(data=name, members=sites), nodes[0], paths)


def _simulate_script(
    setup: _Setup, script: ScriptOptions, draft: Draft, rounds: int | None, strategies: Sequence[StrategyName]
) -> None:
    """Train for these rounds, or else for the script's epochs, or else as the draft says."""
    if not is_given("data") and not is_given("files"):
        click.echo(format_warning("without --data, P2PFL_DATA is not set, so the sites may have equal data"), err=True)
    if rounds is None:
        click.echo("Starting the script once, to read its epochs; --rounds skips this.", err=True)
        job = ScriptEpochsJob(study=setup.study, bundle=setup.bundle, sites=setup.sites)
        rounds = run_job(job, setup.nodes[0], digest=setup.digest, other_sites=setup.nodes[1:]) or None

    file = script.study_file
    study = parse_valid_study(choose_rounds(draft, rounds, file).text, file)
    setup = dataclasses.replace(setup, study=study)
    result = _simulate_training(setup, file, requested_rounds=None, strategies=strategies)

    config = setup.nodes[0].file if is_given("files") else None
    click.echo()
    if not result.has_ended_scripts and setup.out is None:
        click.echo("The code after the script's loop has not run. It runs with --out DIR.")
    heading = "To write this study for a cluster:"
    if result.shared_epochs and result.shared_epochs != rounds:
        rounds = result.shared_epochs
        heading = "To write this study for a cluster, with the rounds that keep the script's schedule:"
    if metric := suggest_watch(study, result):
        script = dataclasses.replace(script, watch=metric)
        heading = (
            "The script reports no loss, so a study must name the metric that selects its best model. To write one "
            f"in which a {metric.better} {metric.name} is better (otherwise change --watch or --better):"
        )
    click.echo(wrap(escape_unprintable(heading), width=80))
    click.echo(f"  {script.new_command(draft, rounds, config)}")


def _simulate_analysis(setup: _Setup) -> None:
    from appliance.cli.simulate.analysis import print_analysis  # noqa: PLC0415 - only analyses need it
    from appliance.simulation.jobs.analysis_job import AnalysisSimulationJob  # noqa: PLC0415 - as above

    study = setup.study
    validate_start(study, setup.cluster)
    print_key_notices(study)

    job = AnalysisSimulationJob(study=study, bundle=setup.bundle, sites=setup.sites)
    outcome = run_job(job, setup.nodes[0], digest=setup.digest, other_sites=setup.nodes[1:])
    try:
        print_analysis(job, outcome, setup.plots)
    finally:  # a missing site may be why a table has failed
        _print_limits(find_limits(study, [study], setup.sites, setup.cluster))


def _simulate_training(
    setup: _Setup, study_file: Path, requested_rounds: int | None, strategies: Sequence[StrategyName]
) -> SimulationResult:
    """Train once with each strategy. Without requested rounds or strategies, the study's own apply."""
    study = setup.study
    validate_alone_flag(study, setup.sites)
    last = study.rounds.last
    patience = study.rounds.patience
    if requested_rounds:
        last = _extend_to_first_model(study, requested_rounds)
        patience = None
    rounds = DEFAULT_ROUNDS if last is None else last

    planned = replace(study, rounds=replace(study.rounds, patience=patience))
    strategies = strategies or [study.aggregation.strategy]
    variants = [_valid_variant(planned, rounds, strategy, setup.sites, setup.cluster) for strategy in strategies]
    job = SimulationJob(
        study=study,
        bundle=setup.bundle,
        base=_find_base_model(study, study_file, setup.nodes[0]),
        sites=setup.sites,
        cluster=setup.cluster,
        rounds=rounds,
        patience=patience,
        aggregations={variant.aggregation.strategy: variant.aggregation for variant in variants},
        trains_alone=setup.alone,
        archive=None if setup.out is None else setup.out.absolute() / ARCHIVE_FILE,
    )

    # The notices are about keys that the user has set, so DEFAULT_ROUNDS must not appear as rounds.last.
    without_default_rounds = [replace(variant, rounds=replace(variant.rounds, last=last)) for variant in variants]
    print_key_notices(*without_default_rounds)

    result = run_job(job, setup.nodes[0], digest=setup.digest, other_sites=setup.nodes[1:])
    print_result(study, result, setup.sites.names, setup.plots)
    if not setup.alone and has_local_models(study, setup.sites):
        click.echo("\nTo see whether each site gains over its local model, add --alone.")

    limits = find_limits(study, variants, setup.sites, setup.cluster)
    ran_all_rounds = any(rounds in curve for curve in result.curves.values())
    if last is None and ran_all_rounds:
        limits.append(f"The study has no rounds.last, so a cluster would not end it after {rounds} rounds.")
    _print_limits(limits)
    print_notices(result, setup.sites.names)
    _deliver_results(setup, result)
    return result


def _deliver_results(setup: _Setup, result: SimulationResult) -> None:
    """Serve ``--json`` and ``--out``. Only then, raise OperatorError if a script has failed after the last round."""
    names = setup.sites.names
    by_site = dict(zip(names, result.sites, strict=True))
    metric = choose_main_metric(setup.study, result)
    content = msgspec.json.encode(describe_results(setup.study, result, by_site, metric))
    if setup.out is not None and result.kept is not None:
        write_directory(setup.out, result.kept, content, dict(zip(result.names, names, strict=True)))
        if not result.has_ended_scripts:
            click.echo(format_warning("the study was paused, so the code after the loop has not run"), err=True)
    if setup.json_stream is not None:
        click.echo(content.decode(), file=setup.json_stream)

    if failures := [f"{name}: {site.failure}" for name, site in by_site.items() if site.failure]:
        raise OperatorError(escape_unprintable("; ".join(failures)))


def _extend_to_first_model(study: Study, rounds: int) -> int:
    """Return the number of rounds. It is raised, with a warning, if a new model would predict nothing by then."""
    minimum = study.kind.untrained_rounds + 1
    if study.initial is None and rounds < minimum:
        result = "the last layer" if study.computes_last_layer else "the first trees"
        click.echo(format_warning(f"--rounds: raised to {minimum}, the round that finishes {result}"), err=True)
        return minimum
    return rounds


def _print_unused_configs(nodes: Sequence[LocalSite], sites: SimulatedSites) -> None:
    simulated = {config.node for config in sites.configs}
    for node in nodes:
        if node.config is None or node.config.node in simulated:
            continue
        if sites.configs:
            text = f"{node.config.node} is not simulated, because it is not in privacy.sites"
        else:
            text = (
                f"--data replaces the data of {node.config.node}, so its mappings, privacy limit, studies.code and "
                "[trainer] settings do not apply; to use them, remove --data"
            )
        click.echo(format_warning(text), err=True)


def _cluster_facts(nodes: Sequence[LocalSite], sites: SimulatedSites) -> ClusterFacts:
    """Return the facts of the nodes' cluster, and warn of simulated sites that are not its members.

    The facts omit the cluster's studies, so that a simulation may use their names again.
    """
    views = [StartCheck.observe(node.config) for node in nodes if node.config is not None]
    running = [view for view in views if view.is_node_running]
    if running:  # only a running node knows who has joined or left
        start = running[0]
    else:  # a founder's file does not list the members that joined later
        joined = [view.config.node for view in views if view.config.cluster.join]
        members = sorted({*views[0].members, *joined})
        start = dataclasses.replace(views[0], members=members)

    if outsiders := set(sites.names).difference(start.members):
        text = f"--config: the cluster of {start.config.node} has no member {format_names(outsiders)}"
        click.echo(format_warning(f"{text}, and would run the study without that data"), err=True)
    return dataclasses.replace(start, studies=None).facts


def _valid_variant(
    study: Study, rounds: int, strategy: StrategyName, sites: SimulatedSites, cluster: ClusterFacts
) -> Study:
    """Return the study for one strategy. Raises OperatorError if it can't start, or these sites can't compute it."""
    settings = replace(study.aggregation, strategy=strategy)
    variant = study_variant(study, rounds, settings)
    trainers = len([name for name in sites.names if study.trains_at(name)])
    if settings.min_updates > trainers:
        raise OperatorError(f"{strategy} needs {settings.min_updates} sites to tolerate {settings.attackers} Byzantine")
    if problem := find_compression_error(variant, trainers):
        raise OperatorError(problem)

    if study.validation_sites and settings.spec.is_robust:
        raise OperatorError(f"--strategy {strategy} needs sealed updates, which rounds.validation_only rules out")

    if sites.configs:
        validate_start(variant, cluster)
    else:  # privacy.sites is not applied, so it does not limit the number of updates
        privacy = replace(variant.privacy, sites=UNSET)
        validate_start(replace(variant, privacy=privacy), cluster)
    return variant


def _find_base_model(study: Study, study_file: Path, node: LocalSite) -> BaseModel | None:
    """Return the model that ``study.initial`` names; None if that key is unset. Raises OperatorError."""
    if study.initial is None:
        return None

    from_file = read_initial_model(study, study_file.parent)
    base = None
    if node.config is not None:
        base = StartCheck.observe(node.config).base_model(study, from_file)
    elif from_file is not None:
        validate_initial_schema(study, from_file, origin=None)
        base = BaseModel(content=load_bytes(from_file))
    if base is None:
        raise OperatorError(
            f"initial: {study.initial} is a model of a cluster",
            remedy="give the --config of a running node, or export the model (p2pfl-node model export) and name its "
            "file",
        )

    if warning := missing_schema_warning(study, base.content, base.origin):
        click.echo(format_warning(warning), err=True)
    return base


def _print_limits(limits: Sequence[str]) -> None:
    if limits:
        click.echo("\nDifferences from a cluster:", err=True)
    for text in limits:
        line = f"- {escape_unprintable(text)}"
        click.echo(textwrap.fill(line, width=79, subsequent_indent="  ", break_on_hyphens=False), err=True)
