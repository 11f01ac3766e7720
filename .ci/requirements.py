"""Print the requirements of a test environment without PyTorch, from pyproject.toml and constraints.txt.

With ``--lowest``, each of the product's libraries has exactly its lower bound. A resolver's "lowest" mode would
silently take a later version where a bound can't be installed. Otherwise nothing is pinned, as in a user's install.
"""

import re
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
PYTORCH = {"torch", "torchvision"}
TOOLS = ("pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "hypothesis", "PyYAML")


def lower_bound(requirement: str) -> str:
    """Return the requirement pinned to its lower bound."""
    found = re.fullmatch(r"([\w.-]+)>=([\w.]+)[^;]*(;.*)?", requirement)
    if found is None:
        raise SystemExit(f"pyproject.toml: {requirement} must begin with its lower bound, as in name>=1.2")
    return f"{found[1]}=={found[2]}{found[3] or ''}"


def main() -> None:
    """Print one requirement on each line."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    wanted = [*project["dependencies"], *extras["reports"], *extras["trees"]]
    libraries = [each for each in wanted if re.split(r"[^\w.-]", each)[0] not in PYTORCH]
    if sys.argv[1:] == ["--lowest"]:
        pinned = {line.partition("==")[0]: line for line in (ROOT / "constraints.txt").read_text().splitlines()}
        lines = [*map(lower_bound, libraries), *(pinned[tool] for tool in TOOLS)]
    else:
        lines = [*libraries, *TOOLS]
    sys.stdout.write("".join(f"{line}\n" for line in lines))


if __name__ == "__main__":
    main()
