"""``p2pfl-node study approve`` and ``study refuse``: a site's decision on a study."""

from collections.abc import Callable
from pathlib import Path

import click

from appliance.cli.shared import disclosure
from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.options import config_option, is_given, with_config
from appliance.cli.shared.progress import show_progress
from appliance.cli.study.code import review_code
from appliance.cli.study.site_review import review_budget
from appliance.cli.study.wait import run_on_trainer
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.invisible_characters import escape_invisible
from appliance.common.wrapping import format_warning, wrap
from appliance.config.config import Config, load
from appliance.protocol.approval_terms import MAX_NOTE_CHARS, MAX_VARIANTS, ApprovalTerms
from appliance.protocol.study import Study
from appliance.readiness.review_job import ReviewJob
from appliance.sdk import approval
from appliance.sdk.amendments import find_decision_subject
from appliance.sdk.client import NodeApi
from appliance.sdk.decisions import format_variants
from appliance.sdk.readiness import await_readiness
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.trainer_jobs.local_site import LocalSite

note_option = click.option(
    "--note",
    default="",
    help=f"A comment of up to {MAX_NOTE_CHARS} characters. All members read it, and it stays in the evidence.",
)


def _parse_allow(_context: click.Context, _parameter: click.Parameter, texts: tuple[str, ...]) -> dict[str, list[str]]:
    allow: dict[str, list[str]] = {}
    for text in texts:
        name, _, values = text.partition("=")
        if not values:
            raise click.BadParameter(f"{text!r} lists no values; write --allow=--lr=0.1,0.03")
        allow.setdefault(name, []).extend(values.split(","))
    return allow


@click.command(
    cls=Command,
    examples={
        "Approve exactly the study for which study show has printed DIGEST": (
            'p2pfl-node study approve risk --digest DIGEST --note "Ethics vote 114"'
        ),
        "Also approve two more runs of a script, with other learning rates": (
            "p2pfl-node study approve digits --digest DIGEST --variants 2 --allow=--lr=0.03,0.01"
        ),
    },
)
@config_option
@click.argument("name")
@click.option("--digest", default="", help="Approve only if the study has this digest, as printed by study show.")
@click.option(
    "--variants",
    type=click.IntRange(0, MAX_VARIANTS),
    metavar="N",
    help="Also approve up to N variants in total, which have fewer features or other hyperparameters. With 0, the "
    "command only withdraws the approval of variants.",
)
@click.option(
    "--allow",
    metavar="ARGUMENT=VALUES",
    multiple=True,
    callback=_parse_allow,
    help="With --variants: the values, separated by commas, that a script's variants may give one of its arguments. "
    "Repeat for several arguments. It replaces an earlier list.",
)
@click.option(
    "--allow-difference",
    is_flag=True,
    help="Let one run of this analysis differ from earlier ones in fewer than 10 of this site's persons, as after a "
    "withdrawal. All members can then compute those persons' values. For a script with federated_sum, allow "
    "its sums of changed data.",
)
@note_option
def approve(
    *,
    file: Path,
    name: str,
    digest: str,
    variants: int | None,
    allow: dict[str, list[str]],
    allow_difference: bool,
    note: str,
) -> None:
    """Allow a study to use this site's data. Review it first: p2pfl-node study show NAME.

    Without --digest, it fails if the study has changed since this site last viewed it with study show or study code.
    A proposal always needs --digest, and its approval starts it. A warning says if this site can't run the study.
    If the study has a pending amendment, this approves the amendment, unless --digest names the present settings.
    """
    if variants == 0 and not allow:
        approval.withdraw_variants(file, name, note)
        click.echo(wrap(f"This site approves no more variants of {name}, and leaves the unfinished ones."))
        return

    if not digest and is_given("digest"):
        click.echo(format_warning("--digest is empty, so the study is approved without comparing it."), err=True)
    if warning := approval.short_prefix_warning(digest):
        click.echo(format_warning(warning), err=True)

    def submit() -> None:
        warning = approval.approve(
            file, name, digest, variants=variants, note=note, allow=allow, allow_difference=allow_difference
        )
        if warning:
            click.echo(format_warning(warning), err=True)

    config = load(file)
    api = NodeApi(config.state)
    details = api.study(name)
    if warning := review_budget(details, file, config):  # the last approval starts the study before any dry run
        click.echo(format_warning(warning), err=True)

    subject = find_decision_subject(details, config.node, digest)
    if subject.is_amendment:
        _warn_of_missing(subject.study, LocalSite(file=file, config=config), config)
        submit()
        click.echo(wrap(escape_invisible(f"Approved the amendment. {_describe_amendment(api.study(name).view)}")))
        return

    was_finished = details.view.state == "finished"
    if details.view.proposal:
        _start_proposal(api, name, submit, has_terms=bool(variants or note))
    else:
        submit()

    details = api.study(name)
    approved = name
    if variants:
        approved += f" and {_describe_variants(details, config.node, variants)}"
    outlook = _describe_difference(details.view) if allow_difference else _describe_next(details.view)
    click.echo(wrap(escape_invisible(f"Approved {approved}. {outlook}")))
    if variants and details.study.privacy.epsilon is None:
        click.echo("Variants are approved only while this site's data is unchanged.")

    if allow_difference and details.view.is_summing:
        return  # this site's readiness would still show the failure that this permission ends
    if details.view.state != "finished" and details.view.includes(config.node):
        _print_readiness(api, name)
    elif was_finished and not variants and not allow_difference:
        text = "an approval of a finished study is stored at this site, but gives it no control of the study."
        click.echo(format_warning(text), err=True)


def _describe_next(view: StudyView) -> str:
    if view.undecided and not view.exposures:
        return f"It waits for {format_names(view.undecided)}."
    if view.phrase == "next":
        return "It is the next study to run."
    return f"It {view.text.removesuffix('.')}."


def _warn_of_missing(amended: Study, site: LocalSite, config: Config) -> None:
    """Say what this site lacks for an amendment. The trainer would try it only once it has taken effect."""
    job = ReviewJob(config=config, study=amended, bundle=review_code(amended, config).bundle)
    try:
        found = run_job(job, site)
    except OperatorError as error:
        click.echo(format_warning(f"it is unknown whether this site can run the amendment: {error}"), err=True)
        return

    if missing := [*found.problems, *found.doubtful_packages]:
        click.echo(format_warning(escape_invisible(f"this site lacks: {'; '.join(missing)}")), err=True)


def _describe_amendment(view: StudyView) -> str:
    if view.amendment is None:
        return f"The study {view.name} continues with revision {view.revision}."
    return f"In {view.name}, {view.amendment.text}."


def _describe_difference(view: StudyView) -> str:
    if not view.is_analysis:
        return "Its script may sum this site's changed data. The totals then reveal the sum of the changed rows."
    text = "One run may differ from earlier analyses in a few of this site's persons, and so reveal their values."
    if view.state == "finished":
        text += f" To repeat the study, delete it (p2pfl-node study delete {view.name}), and start the same file again."
    return text


def _start_proposal(api: NodeApi, name: str, submit: Callable[[], None], *, has_terms: bool) -> None:
    """Run ``submit``. The node continues a start that this command abandons, but the terms are sent only after it."""
    try:
        run_on_trainer(api, submit, gives_up=True)
    except (KeyboardInterrupt, OperatorError):
        if has_terms and _may_start(api, name):
            text = (
                f"{name} may still start, but without --variants and --note. Repeat this command once it has started."
            )
            click.echo(format_warning(text), err=True)
        raise


def _may_start(api: NodeApi, name: str) -> bool:
    try:
        return api.study(name).view.proposal in ("", "starting")
    except OperatorError:
        return False


def _describe_variants(details: StudyDetails, site: NodeName, count: int) -> str:
    terms = details.terms.get(site, ApprovalTerms())
    text = format_variants(count, terms.allowed_arguments)
    if terms.variants_used:
        text += f" ({max(0, count - terms.variants_used)} left)"
    return text


def _print_readiness(api: NodeApi, name: str) -> None:
    with show_progress("waiting for the trainer's dry run"):
        readiness = await_readiness(api, name)

    for text in readiness.warnings:
        click.echo(format_warning(with_config(text)), err=True)
    if readiness.is_ready and readiness.warnings:
        click.echo(f"This site takes part in {name} despite the warnings.")


@click.command(
    cls=Command,
    short_help="Deny a study access to this site's data.",
    examples={
        "Refuse a study, and tell the other sites why": (
            'p2pfl-node study refuse risk --note "Our consent does not cover this"'
        )
    },
)
@config_option
@click.argument("name")
@click.option(
    "--allow-repeat",
    is_flag=True,
    help="Let the study repeat a sum without this site. All members can then compute this site's part of that sum.",
)
@click.option(
    "--amendment",
    "is_amendment",
    is_flag=True,
    help="Refuse only the pending amendment. This site trains until that takes effect, and then leaves the study.",
)
@note_option
def refuse(*, file: Path, name: str, allow_repeat: bool, is_amendment: bool, note: str) -> None:
    """Deny a study access to this site's data, revoking any earlier approval, also of deleted studies with its name."""
    config = load(file)
    api = NodeApi(config.state)
    if is_amendment:
        if allow_repeat:
            raise click.UsageError("--allow-repeat is about the study itself, so it can't follow --amendment")
        _refuse_amendment(api, file, name, note)
        return

    disclosure.warn_of_second_sum(api, config.node, name, allows_repeat=allow_repeat)

    refusal = approval.refuse(file, name, note, allow_repeat=allow_repeat)
    if refusal.warning:
        click.echo(format_warning(refusal.warning), err=True)
    if refusal.study is None:
        click.echo(f"Refused the deleted study {name}.")
        return

    if api.study(name).view.proposal:
        click.echo(f"Refused the proposal {name}.")
        return

    if refusal.study.kind.has_model:
        kept = "Updates already sent remain in the models"
    else:
        kept = "The members keep any totals so far"
    click.echo(f"Refused {name}. {kept}.")


def _refuse_amendment(api: NodeApi, file: Path, name: str, note: str) -> None:
    if warning := approval.refuse_amendment(file, name, note):
        click.echo(format_warning(warning), err=True)
    outlook = _describe_amendment(api.study(name).view)
    click.echo(wrap(f"Refused the amendment. This site leaves the study if it takes effect. {outlook}"))
