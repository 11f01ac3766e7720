"""The record of the sites whose tables one person gave to ``init`` on one machine. ``study new`` reads them all."""

import os
from collections.abc import Sequence
from pathlib import Path

from appliance.common.errors import OperatorError

_FILE = "local-sites.txt"
_HEADER = "# p2pfl-node study new also reads the tables of these nodes. Delete this file to prevent that."


def record_local_sites(configs: Sequence[Path]) -> None:
    """Beside each configuration file, write a list of the other configuration files."""
    for config in configs:
        others = [os.path.relpath(other, config.parent) for other in configs if other != config]
        text = "\n".join([_HEADER, *others]) + "\n"
        config.with_name(_FILE).write_text(text)


def read_local_sites(config: Path) -> list[Path]:
    """Return the other configuration files that are listed beside ``config``. Raises OperatorError."""
    try:
        lines = config.with_name(_FILE).read_text(errors="replace").splitlines()
    except FileNotFoundError:
        return []
    except OSError as error:
        raise OperatorError(f"{error.filename}: can't be read ({error.strerror})") from None

    entries = [line for line in lines if line.strip() and not line.startswith("#")]
    return [(config.parent / entry).resolve() for entry in entries]
