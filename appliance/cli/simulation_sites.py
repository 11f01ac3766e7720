"""The sites of ``p2pfl-node simulate``, which either node.toml files or the command's data flags describe."""

from collections.abc import Sequence
from pathlib import Path
from typing import cast

from msgspec import Struct
from msgspec.structs import replace

from appliance.cli.jobs.job import Inputs
from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.shared.bundles import parse_flower_config
from appliance.cli.shared.label_options import LabelOptions
from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.protocol.settings import Data, SourceName
from appliance.protocol.study import Study

Sources = Sequence[tuple[str, Path | None]]


class SimulatedSites(Struct, frozen=True, kw_only=True):
    """The sites of a simulation. Either ``configs`` or ``shards`` has one item for each site, and the other is empty.

    Attributes:
        names: the sites' names in the output.
        is_partition: whether the sites are parts of one source.
        code_dir, python: the values of ``--code`` and ``--python``, which override the settings in a node.toml.
        installed: the name of the site that is this machine's installed node; None if no site is.
    """

    names: list[str]
    configs: list[Config] = []
    shards: list[Data] = []
    is_partition: bool = False
    code_dir: Path | None = None
    python: Path | None = None
    installed: str | None = None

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
            paths += Inputs.of_task(study.task, self.code_dir or config.studies.code).paths
            code_dir = code_dir or config.studies.code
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


def sites_of_nodes(study: Study, nodes: Sequence[LocalSite]) -> SimulatedSites:
    """Return the nodes that take part in the study. Raises OperatorError."""
    configs: dict[str, Config] = {}
    installed = None
    for node in nodes:
        if node.config is None or not study.includes(node.config.node):
            continue
        if node.config.node in configs:
            raise OperatorError(f"--config names the site {node.config.node} twice, so its rows would count twice")
        configs[node.config.node] = node.config
        if node.is_installed:
            installed = node.config.node

    if not configs:
        raise OperatorError("privacy.sites: has no site of --config; give the node.toml of the sites that it names")
    if not study.training_sites(configs):
        raise OperatorError("rounds.validation_only: has every site of --config; add the node.toml of one that trains")
    return SimulatedSites(names=list(configs), configs=list(configs.values()), installed=installed)


def sites_of_sources(
    sources: Sources,
    count: int,
    alpha: float | None,
    formats: dict[str, str],
    node_configs: Sequence[str],
    *,
    labels: LabelOptions,
) -> SimulatedSites:
    """Return one site for each source, or ``count`` sites that divide a single source. Raises OperatorError.

    If there are ``node_configs``, each belongs to one site, and their number replaces ``count``.
    """
    datasets = []
    for source, path in sources:
        dataset = Data(source=cast(SourceName, source), path=path)
        datasets.append(replace(dataset, **formats))
    datasets = labels.apply(datasets)

    kinds = {source for source, _ in sources}
    is_repeatable = kinds in ({"table"}, {"images"})
    if len(sources) == 1:
        if node_configs:
            count = len(node_configs)
        names = [f"site{number}" for number in range(count)]
        shards = [replace(datasets[0], shard=number, shards=count, alpha=alpha) for number in range(count)]
    elif is_repeatable and alpha is None:
        names = _file_names([data.path for data in datasets if data.path])
        if len(set(names)) < len(names) == len(labels.tables):  # the tables divide one directory
            names = _file_names(labels.tables)
        shards = datasets
    else:
        raise OperatorError(
            "--data can be repeated only with tables or with images (one per site), and not together with --alpha"
        )

    if node_configs and len(node_configs) != len(shards):
        raise OperatorError("give --node-config as often as --data, once for each site")
    for number, text in enumerate(node_configs):
        shards[number] = replace(shards[number], node_config=parse_flower_config("--node-config", [text]))
    return SimulatedSites(names=names, shards=shards, is_partition=len(sources) == 1)


def _file_names(files: Sequence[Path]) -> list[str]:
    """Return a site name for each source: the file's stem if all stems differ, and otherwise its path."""
    stems = [file.stem for file in files]
    if len(set(stems)) == len(files):
        return stems
    return [str(file) for file in files]
