"""The sites of ``p2pfl-node simulate``, which either node.toml files or the command's data flags describe."""

from collections.abc import Sequence
from pathlib import Path
from typing import cast

from msgspec.structs import replace

from appliance.cli.shared.bundles import parse_flower_config
from appliance.cli.shared.label_options import LabelOptions
from appliance.cli.shared.unit_options import UnitOptions
from appliance.common.errors import OperatorError
from appliance.config.config import Config
from appliance.protocol.settings import Data, SourceName
from appliance.protocol.study import Study
from appliance.simulation.jobs.sites import SimulatedSites
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.site_python import prepared_config

Sources = Sequence[tuple[str, Path | None]]


def sites_of_nodes(study: Study, nodes: Sequence[LocalSite]) -> SimulatedSites:
    """Return the nodes that take part in the study. Raises OperatorError."""
    configs: dict[str, Config] = {}
    installed = None
    for node in nodes:
        if node.config is None or not study.includes(node.config.node):
            continue
        if node.config.node in configs:
            raise OperatorError(f"--config names the site {node.config.node} twice, so its rows would count twice")
        configs[node.config.node] = prepared_config(node.config, study)
        if node.is_installed:
            installed = node.config.node

    if not configs:
        raise OperatorError(
            "privacy.sites: has no site of --config", remedy="give the node.toml of the sites that it names"
        )
    if not study.training_sites(configs):
        raise OperatorError(
            "rounds.validation_only: has every site of --config", remedy="add the node.toml of one that trains"
        )
    return SimulatedSites(names=list(configs), configs=list(configs.values()), installed=installed)


def plain_directories(sources: Sources) -> list[Path]:
    """Return the values of --data that name no source."""
    return [path for source, path in sources if path and source == Data().source]


def sites_of_sources(
    sources: Sources,
    count: int,
    alpha: float | None,
    formats: dict[str, str],
    node_configs: Sequence[str],
    *,
    labels: LabelOptions,
    units: UnitOptions,
) -> SimulatedSites:
    """Return one site for each source, or ``count`` sites that divide a single source. Raises OperatorError.

    If there are ``node_configs``, each belongs to one site, and their number replaces ``count``.
    """
    datasets = []
    for source, path in sources:
        dataset = Data(source=cast(SourceName, source), path=path)
        datasets.append(replace(dataset, **formats))
    datasets = units.apply(labels.apply(datasets))

    kinds = {data.default_name for data in datasets}
    is_repeatable = len(kinds) == 1 and datasets[0].path is not None
    is_partition = len(datasets) == 1 and not datasets[0].is_plain_directory
    if is_partition:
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
            "--data can be repeated only with one kind of data (DIR, mnist, table or images, one per site), and not "
            "together with --alpha"
        )

    if node_configs and len(node_configs) != len(shards):
        raise OperatorError("give --node-config as often as --data, once for each site")
    for number, text in enumerate(node_configs):
        shards[number] = replace(shards[number], node_config=parse_flower_config("--node-config", [text]))
    return SimulatedSites(names=names, shards=shards, is_partition=is_partition)


def _file_names(files: Sequence[Path]) -> list[str]:
    """Return a site name for each source: the file's stem if all stems differ, and otherwise its path."""
    stems = [file.stem for file in files]
    if len(set(stems)) == len(files):
        return stems
    return [str(file) for file in files]
