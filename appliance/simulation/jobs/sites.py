"""The sites of a simulation, and the paths that its job reads."""

from pathlib import Path

from msgspec import Struct

from appliance.config.config import Config
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.trainer_jobs.job import Inputs


class SimulatedSites(Struct, frozen=True, kw_only=True):
    """The sites of a simulation. Either ``configs`` or ``shards`` has one item for each site, and the other is empty.

    Attributes:
        names: the sites' names in the output.
        is_partition: whether the sites are parts of one source.
        code_dir, python: the values of ``--code`` and ``--python``, which override the settings in a node.toml.
        installed: the name of the site that is this machine's installed node; None if no site is.
        allows_any_metric: whether the sites' script may lack a loss and the monitored metric, which nothing then uses.
    """

    names: list[str]
    configs: list[Config] = []
    shards: list[Data] = []
    is_partition: bool = False
    code_dir: Path | None = None
    python: Path | None = None
    installed: str | None = None
    allows_any_metric: bool = False

    def inputs(self, study: Study) -> Inputs:
        """Return the paths that the job needs, except the paths that the trainer service can already read."""
        datasets = list(self.shards)
        code_dir = self.code_dir
        pythons: list[Path | None] = []
        paths: list[Path] = []
        for config in self.configs:
            if config.node == self.installed or study.task.data not in config.data:
                continue
            datasets.append(config.data[study.task.data])
            site_dir = site_code_directory(config, study.task)
            paths += Inputs.of_task(study.task, self.code_dir or site_dir).paths
            code_dir = code_dir or site_dir
            pythons.append(config.data[study.task.data].python or config.trainer.python)

        task_inputs = Inputs.of_task(study.task, code_dir)
        paths += task_inputs.paths
        paths += Inputs.of_data(datasets).paths
        for data in datasets:
            paths += _paths_in_values(data)
        distinct_paths = tuple(dict.fromkeys(paths))
        if self.python is not None:
            return Inputs(paths=distinct_paths, code_dir=task_inputs.code_dir, python=self.python)

        site_pythons = tuple(dict.fromkeys(filter(None, pythons)))
        return Inputs(paths=distinct_paths, code_dir=task_inputs.code_dir, site_pythons=site_pythons)


def _paths_in_values(data: Data) -> list[Path]:
    """Return the absolute paths in ``node_config`` and ``environment``, except top-level directories such as /tmp."""
    values = [*(data.node_config or {}).values(), *(data.environment or {}).values()]
    paths = [Path(value) for value in values if isinstance(value, str)]
    return [path for path in paths if path.is_absolute() and len(path.parents) > 1]
