"""Keeps a private script from its own dataset, so that records reach it only through its socket."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import DataName
from appliance.consent.privacy_limit import data_paths
from appliance.protocol.settings import Data
from appliance.system.file_identity import resolve
from appliance.trainer.confinement import launch
from appliance.trainer.confinement.boundary import Boundary, absolute_paths
from appliance.trainer.programs.site_settings import SiteSettings


def without_paths(site: SiteSettings) -> SiteSettings:
    """Return the settings without any path of the dataset."""
    data = site.data
    removed = _find_data_variables(data)
    environment = {name: value for name, value in (data.environment or {}).items() if name not in removed}
    closed = replace(data, path=None, held_out=None, links=UNSET, node_config=UNSET, environment=environment)
    return dataclasses.replace(site, data=closed)


def close_boundary(boundary: Boundary | None, data: Data) -> Boundary | None:
    """Return a boundary that treats the study's dataset like the others. A site need not be able to enforce that."""
    if boundary is None:
        return None

    named = set(_find_data_variables(data).values())
    return replace(
        boundary,
        own_data=(),
        own_inodes=(),
        other_data=(*boundary.other_data, *boundary.own_data),
        other_inodes=(*boundary.other_inodes, *boundary.own_inodes),
        software=tuple(path for path in boundary.software if path not in named),
        allows_unconfined=boundary.allows_unconfined or not boundary.other_data,
    )


def find_trial_boundary(
    site: SiteSettings, name: DataName, datasets: Mapping[DataName, Data], folder: Path
) -> Boundary | None:
    """Return the boundary of a private script in ``check`` and ``simulate``; None without Landlock.

    The command's own process reads the dataset, and only Landlock can confine one of its children further.
    """
    if not launch.has_landlock():
        return None

    python = Path(site.python)
    software = [python.parent.parent, resolve(python).parent.parent] if python.is_absolute() else []
    software += absolute_paths(site.data.environment or {}).values()
    if site.code_dir is not None:
        software.append(site.code_dir.absolute())

    paths = [path.absolute() for data in datasets.values() for path in data_paths(data)]
    return Boundary(
        dataset=name,
        datasets={},
        trainer_dir=folder,
        own_data=(),
        other_data=tuple(paths),
        own_directories=(folder,),
        software=tuple(software),
        allows_unconfined=True,
    )


def _find_data_variables(data: Data) -> dict[str, Path]:
    """Return the dataset's environment variables that lead to its files."""
    roots = [resolve(path) for path in data_paths(data)]
    paths = absolute_paths(data.environment or {})
    return {name: path for name, path in paths.items() if any(map(resolve(path).is_relative_to, roots))}
