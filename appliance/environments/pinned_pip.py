"""The one release of pip that ``study prepare`` runs, whichever the site's interpreter has.

Releases differ in the wheels and extras that they accept, and ``pip_main`` wraps a private class. The RPMs and the
container images bundle this release. pyproject.toml allows later ones too, so that no user's pip is downgraded.
"""

import importlib.metadata
from dataclasses import dataclass
from pathlib import Path

from appliance.common.errors import OperatorError

PIP_VERSION = "26.3.1"
PIP_SHA256 = "5a08f47025d7d2502ca1434017098ba9ad26ab253cbfde8065aa4accc0d22afb"
"""The digest of its wheel."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InstalledPip:
    """``directory`` contains the package ``pip``."""

    version: str
    directory: Path


def find_installed_pip() -> InstalledPip:
    """Return the pip that is installed beside this program. Raises OperatorError."""
    try:
        distribution = importlib.metadata.distribution("pip")
    except importlib.metadata.PackageNotFoundError:
        raise OperatorError("pip is not installed beside p2pfl-node", remedy=f"install pip {PIP_VERSION}") from None

    directory = Path(str(distribution.locate_file("")))
    return InstalledPip(version=distribution.version, directory=directory.absolute())
