"""The part of ``p2pfl-node model export`` that needs the study's task."""

import contextlib
import functools
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from msgspec import Meta, Struct, field

from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.sdk.views.models import LineageEntry
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.study_setup.tensor_file import load_bytes
from appliance.tables.read_mode import read_mode
from appliance.trainer.loading.bundle_folder import code_folder
from appliance.trainer.programs.environment import find_task_dataset, task_environment
from appliance.trainer_jobs.job import Caller, Code, Inputs, Job
from appliance.trainer_jobs.model.export_formats import Export

if TYPE_CHECKING:
    from appliance.trainer.task import Task


class Converted(Struct, frozen=True):
    """The result of ``Export.convert``, and what the operator must know to use it."""

    content: bytes | dict[str, bytes]
    notes: list[str]
    torch_version: Annotated[str, Meta(max_length=100)] = ""


class ExportJob(Job[Converted], frozen=True):
    """Converts a model with its task. For the fields, see ``Export`` and ``Export.convert``."""

    result_type: ClassVar[Any] = Converted

    config: Config
    study: Study
    entry: LineageEntry
    model: bytes
    form: str
    own: bool
    complete: bool
    adapter_config: Path | None
    bundle: Bundle | None
    source: dict[str, object] = field(default_factory=dict)

    @property
    def code(self) -> Code | None:
        return Code.of_study(self.study, self.bundle, is_from_node=self.bundle is not None)

    @property
    def needs_site_python(self) -> bool:
        return self.code is not None

    @property
    def dataset(self) -> Data | None:
        return find_task_dataset(self.study, self.config.data)

    @property
    def confined_study(self) -> Study:
        return self.study

    @property
    def activity(self) -> str:
        return f"converting version {self.entry.version}"

    @property
    def inputs(self) -> Inputs:
        if self.adapter_config is None:
            return Inputs()
        return Inputs(paths=(self.adapter_config,))

    def run(self, _: Caller) -> Converted:
        from appliance.trainer.export.program import TORCH_VERSION  # noqa: PLC0415 - imports PyTorch (slow)

        with contextlib.ExitStack() as cleanup:
            adapter_config = self.adapter_config and self.adapter_config.absolute()  # the working directory may change
            cleanup.enter_context(task_environment(self.study, self.config.data))
            export = Export(
                config=self.config,
                study=self.study,
                entry=self.entry,
                model=self.model,
                form=self.form,
                own=self.own,
                source=self.source,
                load_task=functools.partial(self._load_task, cleanup),
            )
            content = export.convert(complete=self.complete, adapter_config=adapter_config)

        if not isinstance(content, dict):
            content = load_bytes(content)
        return Converted(content=content, notes=export.notes, torch_version=TORCH_VERSION)

    def _load_task(self, cleanup: contextlib.ExitStack) -> "Task":
        settings = self.study.task
        site_dir = site_code_directory(self.config, settings)
        if settings.is_built_in:
            from appliance.trainer.export.synthetic_task import create_synthetic_task  # noqa: PLC0415 - imports PyTorch

            return create_synthetic_task(settings, self.model, site_dir)

        from appliance.trainer.loading import task_loader  # noqa: PLC0415 - imports PyTorch (slow)

        if settings.data not in self.config.data:
            raise OperatorError(f"this site has no dataset {settings.data}, which is needed to create the task")

        data = self.config.data[settings.data]
        code_dir = cleanup.enter_context(code_folder(self.bundle, settings, site_dir))
        cache = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="p2pfl-node.export."))
        mode = read_mode(self.study)
        return task_loader.load(settings, data, Path(cache), code_dir, mode)
