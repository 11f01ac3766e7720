"""Which code a study runs, and what that code can do at a site."""

from collections.abc import Iterator

from appliance.common.ids import short_digest
from appliance.protocol.requirements import recorded_requirements
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.task_types.registry import task_type


def describe_task(task: TaskSettings) -> str:
    if task.is_built_in:
        return f"{task.name}, built in"
    if task.bundle:
        return f"{task_type(task).entry_point}, in the study's bundle"
    if task_type(task).runs_program:
        return f"{task.name}: each site starts its own program"
    if task.code:
        return f"{task.name}, code {short_digest(task.code)}"
    return f"{task.name}, as installed at each site"


def describe_packages(task: TaskSettings) -> Iterator[str]:
    """Yield the packages that a study names, which a site may install for it."""
    if recorded := [requirement.label for requirement in recorded_requirements(task)]:
        yield f"{', '.join(recorded)}. A site with other versions can take part."
    if pins := [f"{name} {version}" for name, version in task.packages.items()]:
        yield f"required: {', '.join(pins)}"


def describe_failure(study: Study) -> Iterator[str]:
    """Yield what leaves the site if the study's own code fails."""
    if study.task.bundle and study.privacy.epsilon:
        yield "Members see only that the task failed."
    elif study.task.bundle:
        yield "Members see the type of the error and the line of the code, but never an unexpected error's message."
    if not study.task.is_built_in and not study.kind.has_model:
        yield "Members read the text of an error that the code reports on purpose (an AnalysisError)."


def code_risks(study: Study) -> Iterator[str]:
    """Yield what code that is not built in can do."""
    task = study.task
    if task.is_built_in:
        return

    yield from _describe_access(task)
    yield _describe_unverified(task)
    if task.requirements or task.packages:
        yield "The packages that it names are code too, with the same access. Check each name before you install them."
    if study.privacy.epsilon and task_type(task).runs_program and not study.is_private_script:
        yield "Only the code itself adds noise, and its epsilon is not charged to this site's ledger."
    if not study.kind.has_model:
        yield "All members read whatever it returns as its result."


def _describe_access(task: TaskSettings) -> Iterator[str]:
    if task_type(task).is_started_by_site:
        yield "The code can read all data that the user who starts it can read, and put rows into what it sends."
        yield "It can use this site's other datasets, whatever their privacy budgets."
        yield "It can change or delete every dataset and every privacy ledger that this user can write."
        return

    yield "The code can read all rows of its dataset, put them into what it sends, and change them if the trainer can."
    yield (
        "It can't open this site's other datasets, unless trainer.allow_unconfined_code applies here. It can read "
        "the trainer's other files, such as the libraries' caches."
    )
    if not task_type(task).runs_program:
        yield "It runs in the trainer's process, so it can change the privacy ledgers, which record the privacy loss."


def script_rules(study: Study) -> Iterator[str]:
    """Yield the rules that only a reader of a private script can verify; nothing for another study."""
    if not study.is_private_script:
        return

    yield (
        "No state may pass from one unit to another through the function that makes the samples, the loss or a global "
        "variable, as in a vocabulary or a mean that grows."
    )
    yield (
        "Nothing that evaluate sees may reach the training: no early stopping, no learning rate that follows a loss, "
        "and no statistics of the validation set."
    )
    yield (
        "Its constants and its initial model must not come from the sites' data, except a private study's model in "
        "initial."
    )
    yield "It must open no dataset, send nothing itself, and not alter train_private, which runs in its process."


def _describe_unverified(task: TaskSettings) -> str:
    if task.bundle:
        return "The approval covers the study's files. The installed packages that they use are not verified."
    if task_type(task).runs_program:
        text = "The code of the program that this site starts is not verified."
        if task.code:
            text += " Only the program itself can compare it with the study's checksum (task.code)."
        return text
    if task.code:
        return "The approval covers the .py files of its module or package. Other imports and files are not verified."
    return "The code is not verified at all, because the study has no checksum of it (task.code)."
