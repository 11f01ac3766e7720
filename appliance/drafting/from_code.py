"""Drafts a study that runs code: from a template, from an existing task, or from another study file."""

import hashlib
import importlib.resources
import re
import string
from collections.abc import Sequence
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.config.toml import read_config_text
from appliance.drafting.draft import Draft, short_path
from appliance.drafting.study_edits import with_keys
from appliance.drafting.study_text import Target, comment, pair, render, render_script, render_script_arguments
from appliance.protocol.settings import SCRIPT_TASK, TaskSettings, Training
from appliance.protocol.study import TRIAL_GRACE_S
from appliance.study_setup.study_file import load_study
from appliance.task_types.registry import task_type
from appliance.trainer.loading.task_code import code_digest

TEMPLATES = ("pytorch", "script", "lora")
_TRAINING = Training(learning_rate=0.003, epochs=2, batch_size=32)
_LORA_TRAINING = Training(learning_rate=0.002, epochs=1, batch_size=16)
_TRIAL_COMMENTS = re.compile(r"(?m)(^#.*\n)+(?=trial *=)")
_GRACE_COMMENTS = re.compile(r"(?m)(^#.*\n)+(?=grace_s *=)")


def draft_from_template(
    name: str, template: str, code_dir: Path, target: Target, classes: Sequence[str] = (), *, is_bundled: bool = False
) -> Draft:
    """Draft a study together with its code, which belongs into ``code_dir``."""
    if template == "script":
        file, source = _render_code(name, template, code_dir, suffix="train")
        digest = compute_digest(source.encode())
        task = pair("name", SCRIPT_TASK, "each site runs its own training program")
        task += _render_pin(name, digest)
        task += comment("Remove the key code if the sites' scripts differ.")
        options = pair("script", file.name, "the file with the program")
        if is_bundled:
            options += render_script_arguments()
    else:
        file, source, task = render_plugin(name, template, code_dir)
        options = _render_options(template, classes)
    task += f"\n[task.options]\n{options}"

    report = [("code", f"{short_path(file)}: it trains on generated data until you replace read_data")]
    if template == "lora":
        report.append(("", "Its base model is untrained, unless --weights DIR pins a pretrained one."))
    if template == "script":
        text = render_script(name, task, target)
    else:
        training = _LORA_TRAINING if template == "lora" else _TRAINING
        text = render(name, task, training, watch="loss", target=target)
    return Draft(text=text, report=report, code={file: source})


def _render_code(name: str, template: str, code_dir: Path, suffix: str) -> tuple[Path, str]:
    """Return the path and the source of the module that a template gives for the study ``name``."""
    stem = re.sub(r"\W", "_", name)
    if not name[0].isalpha():
        stem = f"study_{stem}"
    file = code_dir / f"{stem}_{suffix}.py"

    resource = importlib.resources.files(__package__) / "templates" / f"{template}.py.txt"
    template_text = resource.read_text(encoding="utf-8")
    source = string.Template(template_text).substitute(name=name)
    return file, source


def render_plugin(name: str, template: str, code_dir: Path) -> tuple[Path, str, str]:
    """Return a template's file, its source, and the keys of ``[task]`` that name and pin it."""
    if template == "analysis":
        file, source = _render_code(name, template, code_dir, suffix="analysis")
        task = pair("name", f"{file.stem}:analysis", "MODULE:FUNCTION")
    else:
        file, source = _render_code(name, template, code_dir, suffix="task")
        task = pair("name", f"{file.stem}:make", "MODULE:FACTORY")

    digest = _module_digest(file.name, source.encode())
    task += _render_pin(name, digest)
    return file, source, task


def _render_options(template: str, classes: Sequence[str]) -> str:
    if template == "pytorch":
        class_names = classes or ("a", "b", "c")
        options = pair("classes", [*class_names], "the classes of all sites, the positive one last")
        return options + pair("hidden", 64, "the task's own settings, passed to make")

    base_model = "a directory with a model and its tokenizer; study new --weights DIR sets it"
    return "".join(
        [
            pair("base_model", "bert", base_model, is_active=False),
            pair("rank", 8, "the rank of the LoRA adapters"),
            pair("max_tokens", 32, "longer texts are truncated"),
        ]
    )


def draft_from_task(name: str, task: str, code_dir: Path | None, target: Target) -> Draft:
    """Draft a study of a task that exists. Raises OperatorError."""
    task_keys = pair("name", task)
    if task == SCRIPT_TASK:
        return Draft(text=render_script(name, task_keys, target), report=[("task", task)])

    digest = code_digest(task, code_dir)
    description = task
    if digest:
        task_keys += _render_pin(name, digest)
        description += ", pinned by its hash"

    training = Training(epochs=2, batch_size=32)
    watch = "accuracy" if task in {"ann", "cnn"} else "loss"
    text = render(name, task_keys, training, watch, target)
    return Draft(text=text, report=[("task", description)])


def _render_pin(name: str, digest: Digest) -> str:
    note = comment(f"The code's hash. To renew it: p2pfl-node study new NEW_NAME --from {name}.toml")
    return note + pair("code", digest)


def _module_digest(file_name: str, source: bytes) -> Digest:
    """Return what ``code_digest`` will return once the module is written."""
    file_hash = hashlib.sha256(source).hexdigest()
    listing = f"{file_hash}  {file_name}\n"
    return compute_digest(listing.encode())


def draft_from_study(name: str, file: Path, code_dir: Path | None) -> Draft:
    """Copy a study file with its comments, under a new name and with the hash of the code as it is here."""
    old = load_study(file)
    text = read_config_text(file)
    digest = _current_digest(old.task, file, code_dir)

    # A trial's keys go with the comments above them, which explain the trial.
    has_trial_grace = old.is_trial and old.rounds.grace_s == TRIAL_GRACE_S
    if old.is_trial:
        text = _TRIAL_COMMENTS.sub("", text, count=1)
        text = with_keys(text, "", {"trial": None})
    if has_trial_grace:
        text = _GRACE_COMMENTS.sub("", text, count=1)
        text = with_keys(text, "rounds", {"grace_s": None})

    text = with_keys(text, "", {"name": name})
    if digest:
        text = with_keys(text, "task", {"code": digest})
    text = text.replace(f"--from {old.name}.toml", f"--from {name}.toml")

    report = [("copied", str(file))]
    if has_trial_grace:
        report.append(("grace", "the default, instead of the trial's short rounds.grace_s"))
    if digest:
        if digest == old.task.code:
            report.append(("code", "is unchanged"))
        else:
            report.append(("code", "has changed; the study pins this version"))

    warnings = []
    initial = old.initial or ""
    starts_from_file = bool(initial) and not initial.startswith("study:")
    if starts_from_file and file.resolve().parent != Path.cwd():
        warnings.append(f"initial is relative to the study file: check the path {initial}")
    return Draft(text=text, report=report, warnings=warnings)


def _current_digest(task: TaskSettings, study_file: Path, code_dir: Path | None) -> Digest | None:
    """Return the value of ``task.code`` for the code on this machine; None if the study is not to have that key."""
    if task.bundle:
        return None
    if task_type(task).imports_code:
        return code_digest(task.name, code_dir)
    if task_type(task).runs_program and task.code:
        return script_digest(task, study_file)
    return None


def script_digest(task: TaskSettings, study_file: Path) -> Digest:
    """Return the hash of the script that a study names, which is beside the study file. Raises OperatorError."""
    path = study_file.parent / str(task.options.get("script", ""))
    try:
        return compute_digest(path.read_bytes())
    except OSError as error:
        raise OperatorError(f"task.options.script: {path} can't be read ({error.strerror})") from None
