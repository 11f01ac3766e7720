"""Describes the revisions of an amended study."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from appliance.common.absence_reasons import format_names
from appliance.common.shell import format_command
from appliance.protocol.amendment_rules import has_bundled_script
from appliance.protocol.study import Study
from appliance.sdk.review.changes import describe_changes
from appliance.sdk.views.amendments import RevisionView
from appliance.sdk.views.methods import Fact
from appliance.task_types.registry import task_type

_CHANGE_TEXTS = {
    "code": "changed the code",
    "arguments": "changed the arguments",
    "packages": "changed the packages",
    "rounds": "changed the number of rounds",
    "reset": "reset a part of the kept state",
}
"""For the topics of ``describe_changes`` whose own texts are too long for a summary."""


def summarize_revisions(revisions: Sequence[RevisionView]) -> dict[int, str]:
    """Return a sentence on each revision but the first, by its number."""
    sentences = {}
    for before, after in pairwise(revisions):
        changes = _summarize_changes(before, after)
        sentences[after.number] = f"Revision {after.number} ({_describe_rounds(after)}) {changes}."
    return sentences


def _summarize_changes(before: RevisionView, after: RevisionView) -> str:
    if after.is_withdrawal:
        return f"withdrew revision {before.number}"

    parts = []
    for topic in describe_changes(before.study, after.study):
        if topic.heading == "sites":
            parts.append(_summarize_sites(before.study, after.study))
        elif topic.heading in _CHANGE_TEXTS:
            parts.append(_CHANGE_TEXTS[topic.heading])
    return ", ".join(parts) or "changed no setting of the training"


def _summarize_sites(before: Study, after: Study) -> str:
    old = set(before.privacy.sites or ())
    new = set(after.privacy.sites or ())
    if not old:
        return f"limited the sites to {format_names(new)}"

    parts = []
    if added := new - old:
        parts.append(f"added {format_names(added)}")
    if removed := old - new:
        parts.append(f"removed {format_names(removed)}")
    return ", ".join(parts)


def _describe_rounds(revision: RevisionView) -> str:
    if revision.last_round < revision.first_round:
        return f"no training after round {revision.last_round:,}"
    if revision.last_round == revision.first_round:
        return f"round {revision.first_round:,}"
    return f"rounds {revision.first_round:,} to {revision.last_round:,}"


def describe_script(study: Study) -> str:
    """Return the command line of a bundled script; empty for any other task."""
    if not has_bundled_script(study):
        return ""
    arguments = task_type(study.task).script_arguments or []
    return format_command([str(study.task.options.get("script")), *arguments])


def revision_facts(revisions: Sequence[RevisionView]) -> Iterator[Fact]:
    """Yield the rounds, the sites and the script's command line of each revision."""
    for revision in revisions:
        yield f"Revision {revision.number}", describe_revision(revision)


def describe_revision(revision: RevisionView) -> str:
    study = revision.study
    parts = [_describe_rounds(revision), f"sites: {_describe_sites(revision)}"]
    has_rounds = revision.last_round >= revision.first_round
    if has_rounds and revision.trained_sites is None:
        parts.append("which of them trained is unknown")
    elif revision.trained_sites and set(revision.trained_sites) != set(study.privacy.sites or ()):
        parts.append(f"trained at {format_names(revision.trained_sites)}")
    if script := describe_script(study):
        parts.append(f"script: {script}")

    if revision.is_withdrawal:
        parts.append(f"the settings from before revision {revision.number - 1}, which was withdrawn")
    elif study.amends and study.amends.reset:
        parts.append(f"began without the kept state of {format_names(study.amends.reset)}")
    return "; ".join(parts)


def _describe_sites(revision: RevisionView) -> str:
    named = revision.study.privacy.sites
    if not named:
        return "any member that approved"

    sites = [site for site in named if site not in revision.refused_by]
    text = format_names(sites) if sites else "none"
    if revision.refused_by:
        text += f"; refused by {format_names(revision.refused_by)}"
    return text


def revision_digests(revisions: Sequence[RevisionView]) -> Iterator[Fact]:
    """Yield the digest of each revision, and of its bundled code."""
    for revision in revisions:
        yield f"Study, revision {revision.number}", revision.digest
        if bundle := revision.study.task.bundle:
            yield f"Code, revision {revision.number}", bundle
