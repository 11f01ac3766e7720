"""Drafts a study that runs code: a template's, an existing task's, or that of another study file."""

import hashlib
import importlib.resources
import re
import string
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from appliance.cli.scaffold.draft import Draft, short_path
from appliance.cli.scaffold.study_text import Target, comment, pair, render
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.config.study_file import load_study, parse_study
from appliance.config.task_types.registry import task_type
from appliance.config.template import format_value
from appliance.config.toml import read_config_text
from appliance.protocol.settings import SCRIPT_TASK, TaskSettings, Training
from appliance.trainer.loading.task_code import code_digest

TEMPLATES = ("pytorch", "script", "lora")
_TRAINING = Training(learning_rate=0.003, epochs=2, batch_size=32)
_LORA_TRAINING = Training(learning_rate=0.002, epochs=1, batch_size=16)


def draft_from_template(name: str, template: str, code_dir: Path, target: Target, classes: Sequence[str] = ()) -> Draft:
    """Draft a study together with its code, which belongs into ``code_dir``."""
    if template == "script":
        file, source = _render_code(name, template, code_dir, "train")
        task = pair("name", SCRIPT_TASK, "each site runs its own training program")
        task += _render_pin(name, compute_digest(source.encode()))
        task += comment("Remove the key code if the sites' scripts differ.")
        task += f"\n[task.options]\n{pair('script', file.name, 'the file with the program')}"
    else:
        file, source, task = render_plugin(name, template, code_dir)
        task += f"\n[task.options]\n{_render_options(template, classes)}"
    training = _LORA_TRAINING if template == "lora" else _TRAINING
    report = [("code", f"{short_path(file)}: it trains on generated data until you replace read_data")]
    return Draft(render(name, task, training, "loss", target), report, code={file: source})


def _render_code(name: str, template: str, code_dir: Path, suffix: str) -> tuple[Path, str]:
    resource = importlib.resources.files(__package__) / "templates" / f"{template}.py.txt"
    stem = re.sub(r"\W", "_", name if name[0].isalpha() else f"study_{name}")
    return code_dir / f"{stem}_{suffix}.py", string.Template(resource.read_text(encoding="utf-8")).substitute(name=name)


def render_plugin(name: str, template: str, code_dir: Path) -> tuple[Path, str, str]:
    """Return a template's file, its source, and the keys of ``[task]`` that name and pin it."""
    suffix, function, note = (
        ("analysis", "analysis", "FUNCTION") if template == "analysis" else ("task", "make", "FACTORY")
    )
    file, source = _render_code(name, template, code_dir, suffix)
    pin = _render_pin(name, _module_digest(file.name, source.encode()))
    return file, source, pair("name", f"{file.stem}:{function}", f"MODULE:{note}") + pin


def _render_options(template: str, classes: Sequence[str]) -> str:
    if template == "pytorch":
        names = pair("classes", [*(classes or ("a", "b", "c"))], "the classes of all sites, the positive one last")
        return names + pair("hidden", 64, "the task's own settings, passed to make")
    base_model = "a directory beside the task's code, written by save_pretrained of the model and of its tokenizer"
    return "".join(
        [
            pair("base_model", "bert", base_model, is_active=False),
            pair("rank", 8, "the rank of the LoRA adapters"),
            pair("max_tokens", 32, "longer texts are truncated"),
        ]
    )


def draft_from_task(name: str, task: str, code_dir: Path | None, target: Target) -> Draft:
    """Draft a study of a task that exists. Raises OperatorError."""
    digest = None if task == SCRIPT_TASK else code_digest(task, code_dir)
    text = pair("name", task) + (_render_pin(name, digest) if digest else "")
    report = [("task", f"{task}, pinned by its hash" if digest else task)]
    return Draft(
        render(name, text, Training(epochs=2, batch_size=32), "accuracy" if task in {"ann", "cnn"} else "loss", target),
        report,
    )


def _render_pin(name: str, digest: Digest) -> str:
    return comment(f"The code's hash. To renew it: p2pfl-node study new NEW_NAME --from {name}.toml") + pair(
        "code", digest
    )


def _module_digest(file_name: str, source: bytes) -> Digest:
    """Return what ``code_digest`` will return once the module is written."""
    return compute_digest(f"{hashlib.sha256(source).hexdigest()}  {file_name}\n".encode())


def draft_from_study(name: str, file: Path, code_dir: Path | None) -> Draft:
    """Copy a study file with its comments, under a new name and with the hash of the code as it is here."""
    old, text = load_study(file), read_config_text(file)
    digest = _current_digest(old.task, file, code_dir)
    expected = msgspec.structs.replace(old, name=name, task=msgspec.structs.replace(old.task, code=digest))
    text = _replace_string(text, old.name, name, lambda content: content["name"] == name)
    if old.task.code and digest:
        text = text.replace(old.task.code, digest)
    elif digest:
        text = re.sub(r"(?m)^\[task\].*\n", lambda header: header[0] + pair("code", digest), text, count=1)
    if old.is_trial:
        text = re.sub(r"(?m)(^#.*\n)*^trial *=.*\n", "", text, count=1)
        expected = msgspec.structs.replace(expected, trial=msgspec.UNSET)
    text = text.replace(f"--from {old.name}.toml", f"--from {name}.toml")
    if parse_study(text, file) != expected:
        pin = f", and task.code = {format_value(digest)}" if digest else ""
        raise OperatorError(f"{file}: its layout can't be edited; copy it, and set name = {format_value(name)}{pin}")
    report = [("copied", str(file))]
    if digest:
        report.append(
            ("code", "is unchanged" if digest == old.task.code else "has changed; the study pins this version")
        )
    warnings = []
    if old.initial and not old.initial.startswith("study:") and file.resolve().parent != Path.cwd():
        warnings.append(f"initial is relative to the study file: check the path {old.initial}")
    return Draft(text, report, warnings)


def _replace_string(text: str, old: str, new: str, is_wanted: Callable[[dict[str, object]], bool]) -> str:
    """Replace the one occurrence of a quoted string that has the wanted effect on the parsed document."""
    for match in re.finditer(rf"""(["']){re.escape(old)}\1(?=\s*(#|$))""", text, re.MULTILINE):
        edited = f"{text[: match.start()]}{format_value(new)}{text[match.end() :]}"
        if is_wanted(tomllib.loads(edited)):
            return edited
    return text


def _current_digest(task: TaskSettings, study_file: Path, code_dir: Path | None) -> Digest | None:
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
