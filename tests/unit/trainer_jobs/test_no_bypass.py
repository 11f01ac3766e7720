"""No command runs a study's code or reads the trainer's files, except through ``execute_job``.

The test follows the names that each definition uses, from all commands, and stops at jobs.
"""

import ast
import functools
import importlib
import tomllib
from pathlib import Path

import click
import pytest

import appliance
from appliance.cli.main import main
from appliance.trainer_jobs.job import Job

ROOT = Path(appliance.__file__).parents[1]
RESTRICTED = (
    "appliance.trainer.",
    *(f"appliance.simulation.{file.stem}." for file in ROOT.glob("appliance/simulation/*.py")),
    "appliance.tables.table.",
    "appliance.trainer_jobs.trainer_directory.trainer_dir",
    "runpy",
)
HARMLESS = (
    # These locate and hash a module, and never import it.
    "appliance.trainer.loading.task_code.code_digest",
    "appliance.trainer.loading.task_code.resolve_factory",
    # It parses source files, and runs none.
    "appliance.trainer.programs.module_names.find_imports",
    # These only compare texts.
    "appliance.trainer.programs.probe.is_bundled",
    "appliance.trainer.programs.versions.satisfies",
    # It starts no process, and only keeps those that a job starts for the next job.
    "appliance.simulation.site_group.FORK_SERVERS",
    # It escapes and shortens a text.
    "appliance.trainer.loading.stored_traceback.printable_traceback",
    # It copies a module of ours into an environment.
    "appliance.trainer.vision_hook.install_hook",
    # These describe the result of a job.
    "appliance.simulation.events.Events",
    "appliance.simulation.site_result.SiteResult",
    "appliance.trainer.flower.capture.",
    "appliance.trainer.flower.plan.",
    # It tests a permission, and opens nothing.
    "appliance.trainer_jobs.trainer_directory.can_read_trainer_dir",
    # Without the task, which only its job loads, it converts the model's bytes.
    "appliance.trainer_jobs.model.export_formats.Export",
    "appliance.trainer_jobs.runner.execute_job",
)
LEDGER_ACCESS = ("appliance.trainer.privacy.", "appliance.trainer_jobs.trainer_directory.trainer_dir")
RECORD_ACCESS = (
    "appliance.trainer.evaluation.sample_records.sample_record_version",
    "appliance.trainer.process.analysis_session.rows_record_version",
    "appliance.trainer.process.dataset_record.dataset_record_version",
    "appliance.trainer.process.export_signs.tables_record_version",
    "appliance.trainer.process.sent_results.merge_sent_results",
    "appliance.trainer.programs.program_data.program_record_version",
)
EXCEPTIONS = {
    "trainer": RESTRICTED,  # it is the trainer, which checks the approvals itself
    "backup": LEDGER_ACCESS + RECORD_ACCESS,  # one archive holds the keys and the trainer's state
    "restore": LEDGER_ACCESS + RECORD_ACCESS,
    # No node exists yet.
    "init": (
        "appliance.tables.table.Table",
        "appliance.trainer.images.label_query.",
        "appliance.trainer.images.listing.",
    ),
}


def find_commands(command=main, name=""):
    if not isinstance(command, click.Group):
        yield name, f"{command.callback.__module__}.{command.callback.__qualname__.partition('.')[0]}"
        return
    for child in command.list_commands(None):
        yield from find_commands(command.get_command(None, child), f"{name} {child}".strip())


def find_uses(module, source):
    """Return the qualified names that each top-level definition uses."""
    tree = ast.parse(source)
    definitions = {}
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            definitions[node.name] = node
        elif isinstance(node, ast.Assign):
            definitions[ast.unparse(node.targets[0])] = node

    qualified = {name: f"{module}.{name}" for name in definitions}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            qualified |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
        elif isinstance(node, ast.Import):
            qualified |= {each.asname or each.name: each.name for each in node.names}

    uses = {}
    for name, definition in definitions.items():
        used = uses[f"{module}.{name}"] = set()
        for node in ast.walk(definition):
            if isinstance(node, ast.Name) and node.id in qualified:
                used.add(qualified[node.id])
            elif isinstance(node, ast.Attribute) and ast.unparse(node.value) in qualified:
                used.add(f"{qualified[ast.unparse(node.value)]}.{node.attr}")
            elif isinstance(node, ast.Attribute) and node.attr == "run" and "job" in ast.unparse(node.value).lower():
                used.add("appliance.trainer.(Job.run)")
            elif isinstance(node, ast.Constant) and str(node.value).startswith("appliance."):  # for importlib
                used.add(node.value)
    return uses


def scanned_packages():
    """Return the client, the jobs, and the layers between the commands and the demo."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    layers = project["tool"]["importlinter"]["contracts"][0]["layers"]
    packages = " | ".join(layers).split(" | ")
    return [*packages[: packages.index("demo")], "simulation/jobs", "trainer_jobs", "sdk"]


@functools.cache
def product_uses():
    uses = {}
    for package in scanned_packages():
        for file in ROOT.glob(f"appliance/{package}/**/*.py"):
            uses |= find_uses(".".join(file.relative_to(ROOT).with_suffix("").parts), file.read_text())
    return uses


def is_job(name):
    module, _, attribute = name.rpartition(".")
    return attribute.endswith("Job") and issubclass(getattr(importlib.import_module(module), attribute), Job)


def find_restricted(start, uses):
    reached = set()
    pending = [start]
    while pending:
        name = pending.pop()
        if name not in reached and not name.startswith(HARMLESS) and not is_job(name):
            reached.add(name)
            pending += uses.get(name, ())
    return {name for name in reached if name.startswith(RESTRICTED)}


@pytest.mark.slow
def test_commands_reach_the_trainers_code_only_in_jobs():
    found = {}
    for command, function in [*find_commands(), ("Node", "appliance.sdk.node.Node")]:
        assert function in product_uses()
        restricted = find_restricted(function, product_uses())
        if bypasses := {name for name in restricted if not name.startswith(EXCEPTIONS.get(command, ()))}:
            found[command] = bypasses
    assert not found


@pytest.mark.parametrize(
    "body",
    [
        "from appliance.trainer.loading import task_loader; task_loader.load()",
        "from appliance.readiness.program import dry_run_program; dry_run_program()",
        "from appliance.drafting import from_table; from_table.draft_from_table()",
        "importlib.import_module('appliance.trainer.loading.task_loader')",
        "from appliance.backup.ledgers import reconcile; reconcile()",
        "from appliance.trainer_jobs.trainer_directory import trainer_dir; trainer_dir()",
        "job.run(None)",
    ],
)
def test_a_bypass_is_found(body):
    uses = product_uses() | find_uses("new", f"def command():\n    {body}")
    assert find_restricted("new.command", uses)
