"""Write constraints.txt from the packages of this environment.

A release that has dropped an older Python is pinned only for the Pythons that it supports. The others get the last
release that supports them.
"""

from importlib import metadata
from pathlib import Path

from packaging.specifiers import SpecifierSet

FILE = Path(__file__).parents[1] / "constraints.txt"
HEADER = "# The exact versions that CI tests. `make lock` writes this file."
PYTHONS = ("3.11", "3.12", "3.13", "3.14")
UNPINNED = {"p2pfl-node", "setuptools", "wheel"}
GPU_LIBRARIES = ("cuda", "nvidia", "triton")
"""They depend on the build of PyTorch, which chooses them."""


def constraint(distribution: metadata.Distribution) -> str:
    """Return the line that pins a distribution, for any build of its release."""
    release = distribution.version.partition("+")[0]
    pin = f"{distribution.name}=={release}"

    supported = SpecifierSet(distribution.metadata.get("Requires-Python", ""))
    oldest = next(python for python in PYTHONS if f"{python}.99" in supported)
    if oldest == PYTHONS[0]:
        return pin
    return f'{pin}; python_version >= "{oldest}"'


def main() -> None:
    """Write one constraint on each line, in the order of the names."""
    lines = [HEADER]
    for distribution in sorted(metadata.distributions(), key=lambda each: each.name.lower()):
        if distribution.name not in UNPINNED and not distribution.name.startswith(GPU_LIBRARIES):
            lines.append(constraint(distribution))
    FILE.write_text("".join(f"{line}\n" for line in lines))


if __name__ == "__main__":
    main()
