"""What a site gives the code of a study."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec import UNSET

from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.consent.privacy_limit import find_budget_conflict
from appliance.protocol.settings import Data, Machine, TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.task_types.flower_app import omits_partition_keys
from appliance.task_types.registry import task_type
from appliance.trainer.confinement.boundary import Boundary
from appliance.trainer.datasets.builtin import find_data


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """What a site gives a program: the study's dataset, and ``[trainer]`` and ``studies.code`` of its node.toml.

    Attributes:
        checkpoints: where the program keeps its state; None is its working directory.
        kept_state: where ``federate`` keeps the state that outlasts a revision; None is ``checkpoints``.
        boundary: what the program may not open; None if the process that starts it is confined instead.
    """

    data: Data
    machine: Machine
    code_dir: Path | None = None
    checkpoints: Path | None = None
    kept_state: Path | None = None
    boundary: Boundary | None = None

    @classmethod
    def of_node(cls, config: Config, study: Study) -> "SiteSettings":
        """Raises OperatorError if the site lacks the study's dataset, or its privacy budget excludes the study."""
        if conflict := find_budget_conflict(study, config.data):
            raise OperatorError(conflict)
        code_dir = site_code_directory(config, study.task)
        return cls(data=find_data(study, config.data), machine=config.trainer, code_dir=code_dir)

    def with_python(self, python: Path | str | None) -> "SiteSettings":
        """Return these settings with another interpreter, if one is given."""
        if not python:
            return self
        data = msgspec.structs.replace(self.data, python=UNSET)
        machine = msgspec.structs.replace(self.machine, python=Path(python))
        return SiteSettings(data=data, machine=machine, code_dir=self.code_dir)

    @property
    def python(self) -> str:
        python = str(self.data.python or self.machine.python or sys.executable)
        if os.sep in python:  # a program has another working directory
            return str(Path(python).absolute())
        return python

    def node_config(self, task: TaskSettings) -> dict[str, str | int | float | bool]:
        """The dataset's ``node_config``, or else its other keys under the names that Flower's templates use.

        Apps from Flower Hub take the keys of a partition as the sign of a simulation, and then read their demo data.
        """
        data = self.data
        if data.node_config is not UNSET:
            return data.node_config

        config: dict[str, str | int | float | bool] = {}
        if data.path:
            config["data-path"] = str(data.path.absolute())
        if not (self._has_own_path and omits_partition_keys(task)):
            config["partition-id"] = data.shard
            config["num-partitions"] = data.shards
        return config

    @property
    def _has_own_path(self) -> bool:
        return self.data.node_config is UNSET and self.data.path is not None and self.data.shards == 1

    def node_config_warnings(self, task: TaskSettings) -> list[str]:
        """Return a warning if a Flower app may ignore this site's path."""
        if not task_type(task).has_server_app or not self._has_own_path or omits_partition_keys(task):
            return []
        return [
            "the app gets partition-id and num-partitions beside data-path. An app that takes them for a simulation "
            f"reads its demo data instead of this site's; state the keys with node_config under [data.{task.data}]"
        ]
