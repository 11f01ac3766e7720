"""Finds the dataset that ``study new`` drafts from, and the other sites' data on this machine."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

import click
import msgspec

from appliance.cli.shared.options import is_given
from appliance.common.errors import OperatorError
from appliance.common.wrapping import format_warning
from appliance.config.config import Config, load
from appliance.config.local_sites import read_local_sites
from appliance.consent.privacy_limit import data_paths
from appliance.protocol.settings import Data
from appliance.trainer_jobs.local_site import LocalSite


def _choose_dataset(datasets: Mapping[str, Data], study: str) -> str:
    """Return the name of the dataset that is called like the study, or else of the only dataset."""
    if study in datasets:
        return study
    if len(datasets) > 1:
        names = ", ".join(sorted(datasets))
        raise OperatorError(f"this site has the datasets {names}", remedy="choose one with --data NAME")
    return next(iter(datasets))


def given_path(given: str, source: str) -> Path:
    """Return the path in a value of --data, which may begin with ``SOURCE:``."""
    text = given.removeprefix(f"{source}:")
    return Path(os.path.expanduser(text))


def _names_with_path(datasets: Mapping[str, Data], path: Path) -> list[str]:
    return [name for name, data in datasets.items() if data.path and data.path.resolve() == path.resolve()]


def find_table(config: Config | None, study: str, given: str | None) -> tuple[str, Data]:
    """Return the name by which the study refers to a table, and the table to read."""
    datasets = config.data if config else {}
    tables = {name: data for name, data in datasets.items() if data.source == "table"}
    if given in tables:
        return given, tables[given]
    if given is None:
        if not tables:
            raise OperatorError(
                "no table was found", remedy="give --data FILE, or the --config of a node that has a table"
            )
        dataset = _choose_dataset(tables, study)
        return dataset, tables[dataset]

    path = given_path(given, "table")
    if not os.path.exists(path):
        names = ", ".join(tables) or "it has none"
        raise OperatorError(f"{given} is neither a file nor a table of this site ({names})")

    if matches := _names_with_path(tables, path):
        dataset = study if study in matches else matches[0]
        return dataset, tables[dataset]
    if not tables:
        dataset = study if config else "table"  # init names its dataset "table"
        return dataset, Data(source="table", path=path)

    dataset = _choose_dataset(tables, study)
    return dataset, msgspec.structs.replace(tables[dataset], path=path, shards=1)


def with_sheet(table: Data, sheet: str | None) -> Data:
    if sheet is None or sheet == table.sheet:
        return table

    warning = f'training and analyses read the sheet of node.toml: set sheet = "{sheet}" there.'
    click.echo(format_warning(warning), err=True)
    return msgspec.structs.replace(table, sheet=sheet)


def find_images(config: Config | None, study: str, given: str | None) -> tuple[str, Data] | None:
    """Return the name by which the study refers to its images, and their source; None if its data is not images."""
    datasets = config.data if config else {}
    images = {name: data for name, data in datasets.items() if data.source == "images"}
    if not given or given in datasets:
        if not images:
            return None
        dataset = given or _choose_dataset(datasets, study)
        if dataset not in images:
            return None
        return dataset, images[dataset]

    path = given_path(given, "images")
    if not given.startswith("images:"):
        # Without the prefix, a directory means images, except for a template at a site that has no images.
        if not path.is_dir():
            return None
        if is_given("template") and not images:
            return None

    if matches := _names_with_path(images, path):
        dataset = matches[0]
        return dataset, images[dataset]

    if images:
        dataset = _choose_dataset(images, study)
    elif config:
        dataset = study
    else:
        dataset = "images"
    return dataset, Data(source="images", path=path)


def local_data(site: LocalSite, dataset: str, own: Data, sites: Sequence[str]) -> list[Data]:
    """Return a dataset's sources at the other nodes that ``init`` created on this machine.

    The result is empty unless ``own`` is this node's source. If there are ``sites``, only these nodes count.
    """
    if site.config is None or site.config.data.get(dataset) != own:
        return []

    sources = []
    for path in read_local_sites(site.file):
        try:
            other = load(path)
        except OperatorError as error:
            click.echo(format_warning(f"the study may not suit another site: {error}"), err=True)
            continue

        if sites and other.node not in sites:
            continue
        data = other.data.get(dataset)
        if data is not None and data.source == own.source:
            sources.append(data)
    return sources


def other_data(own: Data, given: Sequence[str], local: Sequence[Data]) -> list[Data]:
    """Return the data of other sites, each path once. A local node's data keeps the mapping of its node.toml."""
    paths = [given_path(value, own.source) for value in given]
    for path in paths:
        if not os.path.exists(path):
            raise OperatorError(f"{path}: does not exist")
    given_data = [Data(source=own.source, path=path, sheet=own.sheet) for path in paths]

    # For each path, the last source replaces the earlier ones.
    by_path: dict[Path | None, Data] = {}
    for data in (*given_data, *local, own):
        resolved = None if data.path is None else data.path.resolve()
        by_path[resolved] = data
    return [data for data in by_path.values() if data is not own]


def site_data_paths(site: LocalSite, code_dir: Path) -> list[Path]:
    """Return the data of this site, of the nodes that ``init`` created with it, and of the nodes in ``code_dir``."""
    configs = []
    files = [*code_dir.glob("node.toml"), *code_dir.glob("*/node.toml"), *code_dir.glob("*/*/node.toml")]
    if site.config is not None:
        configs.append(site.config)
        files += read_local_sites(site.file)

    for file in dict.fromkeys(file.resolve() for file in files):
        try:
            configs.append(load(file))
        except OperatorError as error:
            click.echo(format_warning(f"check that the bundle has no data of this node: {error}"), err=True)

    paths = []
    for config in configs:
        for data in config.data.values():
            paths += data_paths(data)
    return paths


def find_dataset(
    config: Config | None, study: str, given: str | None, task: str | None, *, default: str = "digits"
) -> str:
    """Return the name of the dataset for the study of a task, a template or an app; ``default`` if there is none."""
    datasets = config.data if config else {}
    if task in {"ann", "cnn"}:
        datasets = {name: data for name, data in datasets.items() if data.default_name in {"digits", "mnist"}}

    if given is None:
        return _choose_dataset(datasets, study) if datasets else default
    if datasets and given not in datasets:
        names = ", ".join(sorted(datasets))
        raise OperatorError(f"--data must name a dataset of this site that suits the task: {names}")
    return given
