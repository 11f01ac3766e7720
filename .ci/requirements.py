"""Print the requirements of a test environment, from pyproject.toml and constraints.txt.

They are the product's libraries without PyTorch or, with ``--trainers``, those of users' scripts.
With ``--lowest``, each library has exactly its lower bound. A resolver's "lowest" mode would
silently take a later version where a bound can't be installed. Otherwise nothing is pinned, as in a user's install.
"""

import re
import sys
import tomllib
from importlib.metadata import version
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
PYTORCH = {"torch", "torchvision"}
TOOLS = ("pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "hypothesis", "PyYAML")


def lower_bound(requirement: str) -> str:
    """Return the requirement pinned to its lower bound."""
    found = re.fullmatch(r"([\w.-]+)>=([\w.]+)[^;]*(;.*)?", requirement)
    if found is None:
        raise SystemExit(f"pyproject.toml: {requirement} must begin with its lower bound, as in name>=1.2")
    return f"{found[1]}=={found[2]}{found[3] or ''}"


def product_requirements(pyproject: dict[str, Any], *, is_lowest: bool) -> list[str]:
    """Return the product's libraries except PyTorch, and the tools that test them."""
    project = pyproject["project"]
    extras = project["optional-dependencies"]
    wanted = [*project["dependencies"], *extras["reports"], *extras["trees"]]
    libraries = [each for each in wanted if re.split(r"[^\w.-]", each)[0] not in PYTORCH]
    if not is_lowest:
        return [*libraries, *TOOLS]

    pinned = {line.partition("==")[0]: line for line in (ROOT / "constraints.txt").read_text().splitlines()}
    return [*map(lower_bound, libraries), *(pinned[tool] for tool in TOOLS)]


def trainer_requirements(pyproject: dict[str, Any], *, is_lowest: bool) -> list[str]:
    """Return the trainers' libraries. PyTorch is pinned to the installed build, so that pip downloads no other."""
    libraries = pyproject["dependency-groups"]["trainers"]
    torch = f"torch=={version('torch')}"
    if not is_lowest:
        return [*libraries, torch]

    # datasets would hold back the newest transformers. Lightning 2.1 imports an older setuptools' pkg_resources.
    return [*map(lower_bound, libraries), torch, "datasets", "setuptools<81"]


def main() -> None:
    """Print one requirement on each line."""
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    list_requirements = trainer_requirements if "--trainers" in sys.argv else product_requirements
    lines = list_requirements(pyproject, is_lowest="--lowest" in sys.argv)
    sys.stdout.write("".join(f"{line}\n" for line in lines))


if __name__ == "__main__":
    main()
