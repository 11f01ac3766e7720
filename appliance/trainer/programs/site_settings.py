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
from appliance.protocol.settings import Data, Machine
from appliance.protocol.study import Study
from appliance.trainer.datasets.builtin import find_data


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """What a site gives a program: the study's dataset, and ``[trainer]`` and ``studies.code`` of its node.toml."""

    data: Data
    machine: Machine
    code_dir: Path | None = None

    @classmethod
    def of_node(cls, config: Config, study: Study) -> "SiteSettings":
        """Raises OperatorError if the site lacks the study's dataset, or its privacy budget excludes the study."""
        if conflict := find_budget_conflict(study, config.data):
            raise OperatorError(conflict)
        return cls(data=find_data(study, config.data), machine=config.trainer, code_dir=config.studies.code)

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

    @property
    def node_config(self) -> dict[str, str | int | float | bool]:
        """The dataset's ``node_config``, or else its other keys under the names that Flower's templates use.

        Without ``shards``, the site has partition 0 of 1, which is all of its data.
        """
        data = self.data
        if data.node_config is not UNSET:
            return data.node_config

        config: dict[str, str | int | float | bool] = {}
        if data.path:
            config["data-path"] = str(data.path.absolute())
        config["partition-id"] = data.shard
        config["num-partitions"] = data.shards
        return config
