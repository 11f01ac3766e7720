"""``p2pfl-node trainer``: runs the process that reads this site's data and trains on it."""

import dataclasses
import functools
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from appliance.cli.shared import log_setup
from appliance.cli.shared.help_layout import Command
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import DataName, Monotonic, NodeName
from appliance.config.config import DEFAULT_PATH, Config, load
from appliance.config.prepared import prepared_directory
from appliance.consent.approvals import Approvals
from appliance.consent.privacy_limit import config_for_study
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.alone_orders import AloneOrder
from appliance.site.client import SOCKET
from appliance.site.dry_runs import DryRunOrder, DryRunResult
from appliance.study_setup.prepared_environment import with_environment
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.system.files import TRAINER_SERVICE_DIR
from appliance.system.hidden_paths import explain_hidden_paths
from appliance.system.imports import import_and_freeze
from appliance.trainer.process.data_settings import DataSettings
from appliance.trainer.programs.descendants import exit_with_parent

if TYPE_CHECKING:
    from appliance.trainer.confinement.boundary import Boundary
    from appliance.trainer.process.analysis_session import AnalysisSession
    from appliance.trainer.process.dataset_watch import DatasetWatch
    from appliance.trainer.process.study_session import Session
    from appliance.trainer.process.supervisor import Supervised
    from appliance.trainer.process.task_process import ProcessSetup, Replacement
    from appliance.trainer.programs.site_settings import SiteSettings

NICENESS = 5
"""Lowers the trainer's CPU priority, so that training and importing PyTorch don't delay the node's heartbeats."""


@click.command(
    cls=Command,
    examples={"Train for a node that runs with --no-trainer": "p2pfl-node trainer --config my-cluster/node0/node.toml"},
)
@click.option(
    "--config",
    "files",
    type=click.Path(path_type=Path),
    default=[DEFAULT_PATH],
    show_default=True,
    envvar="P2PFL_CONFIG",
    show_envvar=True,
    multiple=True,
    help="Node configuration file; repeat to serve several nodes on this machine.",
)
@click.option(
    "--folder",
    type=click.Path(path_type=Path),
    help="The state directory.  [default: inside the node's state directory]",
)
@click.option("--parent", type=int, hidden=True, help="Exit when the process with this PID exits.")
def trainer(files: Sequence[Path], folder: Path | None, parent: int | None) -> None:
    """Run the trainer for this machine's node until SIGTERM or Ctrl-C.

    The trainer reads the data. It needs neither network access nor keys.
    """
    os.nice(NICENESS)
    # Every mini-batch allocates its gradients again. With huge pages, PyTorch spends far less time in page faults.
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")

    configs = [load(file) for file in files]
    files = [file.absolute() for file in files]  # a task may get another working directory
    if folder is not None:
        folder = folder.absolute()
    data_settings = [DataSettings(file, config) for file, config in zip(files, configs, strict=True)]
    log_setup.configure_logging(configs[0].node, configs[0].logging.level)
    import_and_freeze("appliance.trainer.process.supervisor")
    from appliance.trainer.privacy.ledger import record_ledger_paths  # noqa: PLC0415 - imports NumPy (slow)
    from appliance.trainer.process.alone_process import AloneProcess  # noqa: PLC0415 - imports PyTorch
    from appliance.trainer.process.auxiliary_process import AuxiliaryProcess  # noqa: PLC0415 - imports PyTorch
    from appliance.trainer.process.dry_run_process import DryRunProcess  # noqa: PLC0415 - as above
    from appliance.trainer.process.personal_process import PersonalProcess  # noqa: PLC0415 - as above
    from appliance.trainer.process.sandbox_report import SandboxReporter  # noqa: PLC0415 - as above
    from appliance.trainer.process.server_app_process import ServerAppProcess  # noqa: PLC0415 - as above
    from appliance.trainer.process.supervisor import SupervisedProcess, Supervisor  # noqa: PLC0415 - slow

    if parent is not None:
        exit_with_parent(parent)
    for config in configs:
        directory = folder or config.state / "trainer"
        record_ledger_paths(directory / "privacy", config.data)

    processes: list[Supervised] = []
    wakeups = []
    for file, config, settings in zip(files, configs, data_settings, strict=True):
        directory = folder or config.state / "trainer"
        setup = create_setup(file, config, settings, directory)
        if len(configs) > 1:
            setup = dataclasses.replace(setup, output_label=config.node)
        dry_run = functools.partial(_dry_run, file=file, config=config, settings=settings, folder=directory)
        auxiliary = AuxiliaryProcess(setup)
        wakeups.append(auxiliary.wakeup_socket)
        personal = PersonalProcess(setup)
        task_processes = SupervisedProcess(setup), auxiliary, personal, AloneProcess(setup, personal, _train_alone)
        for process in (*task_processes, ServerAppProcess(setup), DryRunProcess(setup, dry_run)):
            processes.append(_LabelledProcess(node=config.node, process=process))
        if _is_service(directory):
            processes.append(SandboxReporter(setup.socket))

    Supervisor(processes, wakeups).run()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _LabelledProcess:
    """Labels the log lines about a process with its node. The children that it forks inherit the label."""

    node: NodeName
    process: "Supervised"

    def poll(self, now: Monotonic, *, stopping: bool) -> bool:
        log_setup.name_node(self.node)
        return self.process.poll(now, stopping=stopping)


def create_setup(
    file: Path, config: Config, settings: DataSettings, directory: Path, python: str = sys.executable
) -> "ProcessSetup":
    """Return the setup of a node's task process.

    Args:
        directory: the trainer's state directory.
        python: the trainer's interpreter. A task process may run in another.
    """
    from appliance.task_types.registry import task_type  # noqa: PLC0415 - imports NumPy (slow)
    from appliance.trainer.confinement.boundary import trainer_boundary  # noqa: PLC0415 - as above
    from appliance.trainer.process.task_process import ProcessSetup  # noqa: PLC0415 - imports PyTorch (slow)

    def replace_process(replacement: "Replacement") -> None:
        from appliance.cli import trainer_process  # noqa: PLC0415 - imports NumPy (slow)

        trainer_process.replace_process(replacement, file=file, config=config, settings=settings, directory=directory)

    def prepared_datasets(study: Study) -> Mapping[DataName, Data]:
        present = replace(config, data=dict(settings.read()))
        return with_environment(present, study.task, python).data

    def find_task_boundary(study: Study) -> "Boundary | None":
        if study.task.is_built_in or task_type(study.task).runs_program:
            return None
        present = replace(config, data=dict(settings.read()))
        return trainer_boundary(present, study, directory)

    return ProcessSetup(
        approvals=Approvals.of_node(file, config.studies),
        create_session=functools.partial(_create_session, file=file, config=config, folder=directory),
        socket=config.state / SOCKET,
        directory=directory,
        personalization=config.trainer.personalization,
        find_code=functools.partial(site_code_directory, config),
        program_settings=functools.partial(_program_settings, file, config, prepared_datasets, directory),
        read_datasets=settings.read,
        prepared_datasets=prepared_datasets,
        prepared_dir=prepared_directory(config),
        replace_process=replace_process,
        find_boundary=find_task_boundary,
    )


def _program_settings(
    file: Path, config: Config, datasets: Callable[[Study], Mapping[DataName, Data]], directory: Path, study: Study
) -> "SiteSettings":
    from appliance.trainer.confinement.boundary import trainer_boundary  # noqa: PLC0415 - imports NumPy (slow)
    from appliance.trainer.programs.site_settings import SiteSettings  # noqa: PLC0415 - as above

    config = replace(config, data=dict(datasets(study)))
    settings = SiteSettings.of_node(config_for_study(file, config, study), study)
    return dataclasses.replace(settings, boundary=trainer_boundary(config, study, directory))


def _dry_run(order: DryRunOrder, *, file: Path, config: Config, settings: DataSettings, folder: Path) -> DryRunResult:
    from appliance.readiness.trainer_dry_run import check_readiness, confine_dry_run  # noqa: PLC0415 - for the child

    try:
        config = replace(config, data=dict(settings.read()))
        study_config = config_for_study(file, config, order.study)
        boundary = confine_dry_run(order, config, folder)
    except OperatorError as error:
        return DryRunResult(state="failed", reason=str(error), problem="other")

    result = check_readiness(order, file, study_config, folder, boundary)
    explained = _explain_sandbox(OperatorError(result.reason), config, folder)
    return replace(result, reason=str(explained))


def _train_alone(setup: "ProcessSetup", order: AloneOrder) -> None:
    from appliance.simulation.alone_on_node.run import AloneRun  # noqa: PLC0415 - for the child

    AloneRun(setup, order).run()


def _is_service(folder: Path) -> bool:
    return folder == TRAINER_SERVICE_DIR and "INVOCATION_ID" in os.environ  # systemd has started it


def _explain_sandbox(error: OperatorError, config: Config, folder: Path) -> OperatorError:
    if _is_service(folder):
        return explain_hidden_paths(error, config.trainer_paths) or error
    return error


def _create_session(
    study: Study, code_dir: Path | None, watch: "DatasetWatch", *, file: Path, config: Config, folder: Path
) -> "Session | AnalysisSession":
    from appliance.trainer.privacy.ledger import record_ledger_paths  # noqa: PLC0415 - imports NumPy (slow)

    if watch.datasets != config.data:
        config = replace(config, data=dict(watch.datasets))
        record_ledger_paths(folder / "privacy", config.data)

    try:
        return _load_session(config_for_study(file, config, study), folder, study, code_dir, watch, file=file)
    except OperatorError as error:
        raise _explain_sandbox(error, config, folder) from error.__cause__


def _load_session(
    config: Config, folder: Path, study: Study, code_dir: Path | None, watch: "DatasetWatch", *, file: Path
) -> "Session | AnalysisSession":
    from appliance.trainer.evaluation.sample_history import SampleHistory  # noqa: PLC0415 - slow import
    from appliance.trainer.loading.workspace import CHECKPOINT_DIR  # noqa: PLC0415 - as above
    from appliance.trainer.personalization.local_model import LocalModel  # noqa: PLC0415 - imports PyTorch (slow)
    from appliance.trainer.process.analysis_session import AnalysisSession  # noqa: PLC0415 - imports NumPy (slow)
    from appliance.trainer.process.loaded_data import LoadedData  # noqa: PLC0415 - as above
    from appliance.trainer.process.study_session import Session, create_trainer  # noqa: PLC0415 - as above

    log_setup.configure_logging(config.node, config.logging.level)
    if not study.kind.has_model:
        approvals = Approvals.of_node(file, config.studies)
        return AnalysisSession(
            study,
            config.data,
            folder,
            code_dir,
            config.node,
            watch=watch,
            has_earlier_approval=approvals.predates_shared_budgets,
            read_permission=approvals.read_allowed_difference,
        )

    history = SampleHistory(folder, study)
    study_trainer = create_trainer(
        study, config.data, config.trainer, folder, code_dir, node=config.node, history=history, watch=watch
    )

    checkpoint_interval_s = config.trainer.checkpoint_s
    local_model = None
    if not study.is_evaluation_only and study_trainer.may_train and len(study_trainer.task.training):
        local_model = LocalModel(
            study_trainer,
            study,
            folder,
            save_interval_s=checkpoint_interval_s,
            clock=system_clock,
            enabled=config.trainer.personalization,
        )

    checkpoints = folder / CHECKPOINT_DIR
    return Session(
        study_trainer,
        checkpoint_interval_s,
        checkpoints,
        system_clock,
        local_model=local_model,
        history=history,
        data=LoadedData(folder, study, study_trainer, history, watch),
    )
