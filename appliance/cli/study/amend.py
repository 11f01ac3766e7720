"""``p2pfl-node study amend``: changes a study's code, rounds or sites, and keeps its progress."""

import functools
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from appliance.cli.shared.bundles import python_option
from appliance.cli.shared.help_layout import Section
from appliance.cli.shared.options import FILE, config_option, is_given
from appliance.cli.shared.script_command import ScriptCommand, locate_script, split_words
from appliance.cli.study.code_options import CodeOptions
from appliance.cli.study.data_lookup import site_data_paths
from appliance.cli.study.new_packages import record_packages
from appliance.cli.study.prepare import index_option, install, wheels_option
from appliance.cli.study.show import print_topics
from appliance.cli.study.wait import explain_interrupt, run_on_trainer
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning, wrap
from appliance.config.config import load
from appliance.consent.approvals import Approvals
from appliance.drafting.amendment import CodeSource, with_code, with_sites
from appliance.drafting.draft import Draft
from appliance.drafting.script_choices import choose_arguments
from appliance.protocol.amendment_rules import SUMMING_CANT_BE_AMENDED, find_unamendable_error, has_bundled_script
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Amends, Study
from appliance.sdk import amendments
from appliance.sdk.client import NodeApi
from appliance.sdk.review.changes import describe_changes, describe_effect
from appliance.sdk.views.review import Topic
from appliance.sdk.views.studies import StudyDetails
from appliance.study_setup.study_file import parse_valid_study, render_study
from appliance.trainer_jobs.local_site import LocalSite

_CODE_OPTIONS = ("bundle", "include", "excluded", "packages", "requirements", "python", "reset")
_CHANGE_OPTIONS = ("words", "rounds", "added", "removed", *_CODE_OPTIONS)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Changes:
    """The command's options. ``arguments`` is None if they stay as they are."""

    script: Path | None
    arguments: list[str] | None
    code: CodeOptions
    rounds: int | None
    added: tuple[str, ...]
    removed: tuple[str, ...]
    reset: tuple[str, ...]

    @classmethod
    def parse(cls, values: dict[str, Any]) -> "_Changes":
        own, arguments = split_words(values["words"], max_own=1)
        code = CodeOptions(
            bundle=values["bundle"],
            include=values["include"],
            exclude=values["excluded"],
            python=values["python"],
            packages=values["packages"],
            requirements=values["requirements"],
        )
        if not own and (code.bundle or code.include or code.exclude):
            raise click.UsageError("--bundle, --include and --exclude need a SCRIPT")
        return cls(
            script=Path(own[0]) if own else None,
            arguments=None if arguments is None else list(arguments),
            code=code,
            rounds=values["rounds"],
            added=values["added"],
            removed=values["removed"],
            reset=values["reset"],
        )

    @property
    def is_about_code(self) -> bool:
        return self.script is not None or self.arguments is not None or any(map(is_given, _CODE_OPTIONS))


@click.command(
    cls=ScriptCommand,
    short_help="Change a study's code, rounds or sites, and keep its progress.",
    examples={
        "Send the corrected script, and add a site": "p2pfl-node study amend scans train.py --add-site e",
        "Extend a study, and give its script other arguments": (
            "p2pfl-node study amend scans --rounds 80 -- --epochs 80 --lr 0.01"
        ),
        "Return to the settings before the latest amendment": "p2pfl-node study amend scans --withdraw",
    },
    sections=[
        Section(title="Rounds and sites", names=["--rounds", "--add-site", "--remove-site"]),
        Section(title="A script", names=["--reset", "--bundle", "--include", "--exclude"]),
        Section(title="Its packages", names=["--package", "--requirements", "--python", "--wheels", "--index-url"]),
    ],
)
@config_option
@click.argument("name")
@click.argument("words", metavar="[SCRIPT] [-- ARGUMENTS]", nargs=-1)
@click.option("--rounds", type=click.IntRange(min=1), help="The total number of rounds, including those so far.")
@click.option("--add-site", "added", metavar="NODE", multiple=True, help="A member that joins. Repeat for several.")
@click.option("--remove-site", "removed", metavar="NODE", multiple=True, help="A site that leaves. Repeat for several.")
@click.option(
    "--reset",
    metavar="OBJECT",
    multiple=True,
    help="An object of the script's keep that starts over. The command names any whose state can't continue.",
)
@click.option("--bundle", metavar="DIR", type=FILE, help="The directory of the code.  [default: that of SCRIPT]")
@click.option("--include", metavar="PATTERN", multiple=True, help="Also send these new files. Repeat for several.")
@click.option(
    "--exclude", "excluded", metavar="PATH", type=FILE, multiple=True, help="No longer send this file or directory."
)
@click.option("--package", "packages", metavar="REQUIREMENT", multiple=True, help="Add or change this package.")
@click.option("--requirements", metavar="FILE", type=FILE, multiple=True, help="Add or change this file's packages.")
@python_option("Record the versions of this interpreter's packages.")
@wheels_option
@index_option
@click.option("--withdraw", is_flag=True, help="Withdraw the pending amendment, or else return from the latest one.")
@click.option("--yes", "-y", is_flag=True, help="Propose the amendment without a confirmation.")
def amend(*, file: Path, name: str, withdraw: bool, yes: bool, **values: Any) -> None:
    """Propose other code, arguments, packages, rounds or sites for a study. This approves them for this site.

    The study keeps training while the other sites decide. It then continues from its latest model, with each site's
    kept state. A finished study can be extended with --rounds. ARGUMENTS replace all arguments of the script.

    This site first installs any changed packages, and tries changed code on the latest model.
    """
    config = load(file)
    site = LocalSite(file=file, config=config)
    api = NodeApi(config.state)
    details = api.study(name)
    changes = _Changes.parse(values)
    if withdraw:
        if any(map(is_given, _CHANGE_OPTIONS)):
            raise click.UsageError("--withdraw takes no changes")
        _withdraw(api, details)
        return

    if details.view.is_summing:
        raise OperatorError(SUMMING_CANT_BE_AMENDED)
    _require_consent(details, config.node, Approvals.of_node(file, config.studies))
    amended, draft = _draft(api, details, changes, site)
    _print_changes(api, details, amended, draft)
    if not yes and sys.stdin.isatty():
        click.confirm("Propose it?", abort=True, err=True)

    current = details.study.task
    if (amended.task.requirements, amended.task.packages) != (current.requirements, current.packages):
        install(site, config, amended, wheels=values["wheels"], index_url=values["index_url"])

    submit = functools.partial(amendments.approve_and_propose, file, amended, draft.bundle)
    with explain_interrupt(f"interrupted; to see whether {name} was amended: p2pfl-node study show {name}"):
        run_on_trainer(api, submit, gives_up=draft.bundle is not None)
    _print_proposed(api.study(name), amended)


def _require_consent(details: StudyDetails, node: NodeName, approvals: Approvals) -> None:
    """Raise OperatorError unless this site has approved all that its amendment would inherit, and so approve too."""
    name = details.view.name
    pending = details.view.amendment
    if details.view.proposal:
        raise OperatorError(f"{name} is a proposal", remedy="propose the changed study again")
    if pending is not None and pending.by != node:
        raise OperatorError(
            f"{pending.by} has proposed another amendment of {name}",
            remedy=f"decide on it (p2pfl-node study show {name}), or withdraw it with --withdraw",
        )

    if node not in details.approved_by:
        raise OperatorError(f"this site has not approved the study {name}, so it can't amend it")
    approvals.require(details.amended or details.study)  # the node's word counts for nothing


def _draft(api: NodeApi, details: StudyDetails, changes: _Changes, site: LocalSite) -> tuple[Study, Draft]:
    """Return the amended settings and their draft. They include the changes of this site's pending amendment."""
    current = details.study
    if error := find_unamendable_error(current):
        raise OperatorError(error)
    if changes.is_about_code and not has_bundled_script(current):
        raise OperatorError(f"the study {current.name} carries no script, so only its rounds and sites can change")

    study = current
    reset = changes.reset
    if details.amended is not None and details.amended.amends:
        study = details.amended
        reset = (*details.amended.amends.reset, *reset)

    draft = Draft(text=render_study(study), report=[])
    if changes.is_about_code:
        draft = _draft_code(draft, api.bundle(study.task.bundle or ""), changes, site, _draft_path(study))
        study = parse_valid_study(draft.text, _draft_path(study))
    if changes.rounds is not None:
        study = replace(study, rounds=replace(study.rounds, last=changes.rounds))
    study = with_sites(study, details.view.sites, changes.added, changes.removed)

    amends = Amends(
        revision=details.view.revision + 1,
        first=current.first_digest,
        previous=current.digest,
        reset=tuple(sorted(set(reset))),
    )
    amended = replace(study, amends=amends)
    if not describe_changes(current, amended):
        raise OperatorError(f"nothing would change in {current.name}", remedy="see p2pfl-node study amend --help")
    return amended, draft


def _draft_path(study: Study) -> Path:
    """Return the study's own file, which no bundle includes, and which errors name. Nothing is written there."""
    return Path(f"{study.name}.toml")


def _draft_code(draft: Draft, earlier: Bundle, changes: _Changes, site: LocalSite, out: Path) -> Draft:
    code = changes.code
    if changes.script is not None:
        directory, script = locate_script(changes.script, code.bundle)
        private = [*code.exclude, *site_data_paths(site, directory)]
        source = CodeSource(directory=directory, script=script, include=code.include, private=private)
        draft = with_code(draft, earlier, source, out)
    else:
        draft = Draft(text=draft.text, report=[], bundle=earlier)

    if draft.bundle != earlier or code.packages or code.requirements or code.python:
        draft = record_packages(draft, out, code, site)
    return choose_arguments(draft, changes.arguments, out)


def _print_changes(api: NodeApi, details: StudyDetails, amended: Study, draft: Draft) -> None:
    current = details.study
    topics = describe_changes(current, amended)
    if amended.task.bundle != current.task.bundle:
        before = api.bundle(current.task.bundle or "")
        after = draft.bundle or api.bundle(amended.task.bundle or "")
        topics[0] = Topic("code", [*_describe_files(before, after), *topics[0].texts[1:]])
    if draft.omitted:
        topics.append(Topic("not sent", [f"{', '.join(draft.omitted)}; --include sends a new file"]))

    click.echo(f"Revision {amended.revision} of {current.name}:")
    print_topics(Topic(topic.heading, list(map(escape_unprintable, topic.texts))) for topic in topics)
    click.echo(wrap(describe_effect(current, amended)))

    warnings = list(draft.warnings)
    if amended.rounds.last is not None and amended.rounds.last <= details.view.trained_rounds:
        warnings.append(f"{current.name} has trained {details.view.trained_rounds} rounds, so it trains no more.")
    if details.amended is not None:
        warnings.append("this replaces the pending amendment, and includes its changes. All sites decide again.")
    for warning in warnings:
        click.echo(format_warning(escape_unprintable(warning)), err=True)


def _describe_files(before: Bundle, after: Bundle) -> list[str]:
    changed = {name for name in before.files.keys() & after.files.keys() if before.files[name] != after.files[name]}
    by_change = {
        "changed": changed,
        "added": after.files.keys() - before.files.keys(),
        "removed": before.files.keys() - after.files.keys(),
    }
    return [f"{change}: {', '.join(sorted(names))}" for change, names in by_change.items() if names]


def _print_proposed(details: StudyDetails, amended: Study) -> None:
    name = amended.name
    pending = details.view.amendment
    if pending is None and details.study.digest == amended.digest:
        click.echo(f"The study {name} continues with revision {amended.revision}.")
    elif pending is None:
        raise OperatorError(f"the study {name} has ended, or its amendment was withdrawn, before it took effect")
    else:
        click.echo(wrap(f"Amended {name}: {pending.text}."))
        if pending.undecided:
            click.echo(f"The other sites review it with: p2pfl-node study show {name}")


def _withdraw(api: NodeApi, details: StudyDetails) -> None:
    name = details.view.name
    amendments.withdraw(api, details)
    if details.amended is not None:
        click.echo(f"Withdrew the pending amendment of {name}.")
        return

    # The withdrawal may have waited for the end of a round. It removes a revision that has committed no model.
    current = {revision.number: revision for revision in api.study(name).revisions}
    before = details.revisions[-1]
    withdrawn = current.get(before.number, before)
    click.echo(f"Withdrew revision {withdrawn.number} of {name}. The study has its earlier settings again.")
    if withdrawn.last_round >= withdrawn.first_round:
        text = f"The models of rounds {withdrawn.first_round} to {withdrawn.last_round} stay. To discard them too:"
        click.echo(f"{wrap(text)}\n  p2pfl-node model rollback {withdrawn.base_version} --study {name}")
