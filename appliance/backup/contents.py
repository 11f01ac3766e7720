"""The configuration files and the workspaces in a site's backup."""

import hashlib
import re
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import astuple

from appliance.backup.archive import Manifest
from appliance.config.cluster_file import member_file_path
from appliance.config.config import Config, consensus_key_path
from appliance.consent.approvals import APPROVALS_DIR
from appliance.protocol.settings import Section
from appliance.system.secret_files import read_file

ASIDE_PREFIX = "before-restore-"
"""Begins the name of a directory with the files that a restore has replaced."""
_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)


def find_workspaces(manifest: Manifest) -> dict[str, int]:
    """Return the bytes that a backup holds of each workspace with files, by its path in the trainer's directory."""
    sizes: dict[str, int] = {}
    for name, item in sorted(manifest.items.items()):
        if name.startswith("trainer/programs/") and item.sha256 is not None:
            directory, _, _ = name.removeprefix("trainer/programs/").partition("/")
            workspace = f"programs/{directory}"
            sizes[workspace] = sizes.get(workspace, 0) + item.size
    return sizes


def configuration_files(config: Config, directory: Path) -> list[Path]:
    """Return the files that node.toml names or implies, and the approvals. ``directory`` holds node.toml."""
    paths = [*_paths_in(config), *_paths_in(config.own_identity)]
    approvals = directory / APPROVALS_DIR
    paths += sorted(approvals.glob("[!.]*"))  # all but hidden files

    file = config.cluster.file
    if file is not None:
        paths += [member_file_path(file.parent, config.node), consensus_key_path(file.parent)]
        paths += sorted(file.parent.glob(f"{file.name}.former*"))  # evidence from before a recovery needs them

    excluded = {config.state, *config.trainer_paths}
    return [path for path in dict.fromkeys(paths) if path not in excluded]


def _paths_in(section: Section) -> Iterator[Path]:
    for value in astuple(section):
        if isinstance(value, Path):
            yield value
        elif isinstance(value, Section):
            yield from _paths_in(value)


def authority_digests(config: Config) -> list[str]:
    """Return the digests of the CA certificates of a node's identities. Raises OperatorError."""
    files = {config.own_identity.ca}
    if config.identity.ca.exists():
        files.add(config.identity.ca)

    digests = set()
    for file in files:
        for body in _CERTIFICATE.findall(read_file(file)):
            unwrapped = b"".join(body.split())
            digests.add(hashlib.sha256(unwrapped).hexdigest())
    return sorted(digests)
