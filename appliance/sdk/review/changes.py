"""What an amendment changes, in plain words."""

from collections.abc import Iterator

from appliance.common.absence_reasons import format_names
from appliance.common.shell import format_command
from appliance.protocol.amendment_rules import changes_code
from appliance.protocol.requirements import recorded_requirements
from appliance.protocol.study import Study
from appliance.sdk.views.review import Topic
from appliance.task_types.registry import task_type


def describe_changes(before: Study, after: Study) -> list[Topic]:
    """Return each difference that an amendment may have. No text is escaped."""
    topics = [
        Topic("code", list(_describe_code(before, after))),
        Topic("arguments", list(_describe_arguments(before, after))),
        Topic("packages", list(_describe_packages(before, after))),
        Topic("rounds", list(_describe_rounds(before, after))),
        Topic("sites", list(_describe_sites(before, after))),
    ]
    if after.amends and after.amends.reset:
        topics.append(Topic("reset", [f"the kept state of {format_names(after.amends.reset)} is discarded"]))
    if before.description != after.description:
        topics.append(Topic("purpose", ["has changed"]))
    return [topic for topic in topics if topic.texts]


def describe_effect(before: Study, after: Study) -> str:
    text = "The study continues from its latest model, with each site's kept state. No privacy setting changes."
    if changes_code(before, after):
        text += " The best model is then chosen again, because the metrics may differ."
    elif before.privacy.sites != after.privacy.sites:
        text += " The best model may then be chosen again, because other sites validate."
    return text


def _describe_code(before: Study, after: Study) -> Iterator[str]:
    if before.task.bundle != after.task.bundle:
        yield "has changed"
    script = after.task.options.get("script")
    if script != before.task.options.get("script"):
        yield f"the script is {script} instead of {before.task.options.get('script')}"


def _describe_arguments(before: Study, after: Study) -> Iterator[str]:
    if before.task.options.get("arguments") != after.task.options.get("arguments"):
        yield f"{_format_arguments(after)} instead of {_format_arguments(before)}"


def _format_arguments(study: Study) -> str:
    arguments = task_type(study.task).script_arguments
    if arguments is None:  # a table, which the script reads itself
        return str(study.task.options.get("arguments"))
    return format_command(arguments) or "none"


def _describe_packages(before: Study, after: Study) -> Iterator[str]:
    old = _package_labels(before)
    new = _package_labels(after)
    if added := new - old:
        yield f"new: {', '.join(sorted(added))}"
    if removed := old - new:
        yield f"no longer: {', '.join(sorted(removed))}"


def _package_labels(study: Study) -> set[str]:
    labels = {requirement.label for requirement in recorded_requirements(study.task)}
    return labels | {f"exactly {name} {version}" for name, version in study.task.packages.items()}


def _describe_rounds(before: Study, after: Study) -> Iterator[str]:
    if before.rounds.last != after.rounds.last:
        yield f"{after.rounds.last or 'no limit'} instead of {before.rounds.last or 'no limit'}"


def _describe_sites(before: Study, after: Study) -> Iterator[str]:
    old = set(before.privacy.sites or ())
    new = set(after.privacy.sites or ())
    if new and not old:
        yield f"only {format_names(new)}, instead of any member"
        return

    if new - old:
        yield f"adds {format_names(new - old)}"
    if old - new:
        yield f"removes {format_names(old - new)}"
