"""Prunes and checks the bundled tree of Python packages, and splits its files between the RPMs.

Usage: tree.py prune SITE | check TREE --not-inside FOLDER ... | list BUILDROOT SITE --of-core NAME ...
"""

import argparse
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

MAX_SYMBOL_VERSIONS = {"GLIBC": (2, 28), "GLIBCXX": (3, 4, 25), "CXXABI": (1, 3, 11), "GCC": (8, 0, 0)}
"""The newest symbol versions that RHEL 8 has (glibc 2.28, libstdc++ and libgcc of GCC 8)."""
NEEDED = re.compile(r"\(NEEDED\)\s+Shared library: \[([^\]]+)\]")
VERSION = re.compile(r"\b(GLIBC|GLIBCXX|CXXABI|GCC)_(\d+(?:\.\d+)*)\b")
CUDA = re.compile(r"cuda|cudart|cudnn|cublas|nvjpeg|nvrtc|nccl|c10_hip", re.IGNORECASE)
TESTS = ("tests", "test")
KEPT_TESTS = {"numpy/_core/tests"}
"""numpy.testing imports one module from this test directory, so that module is kept."""
PRUNED_PATHS = (
    "bin",  # pip's console scripts; the node's is /usr/bin/p2pfl-node
    "isympy.py",  # an interactive shell
    "pyarrow/include",
    "pyarrow/includes",
    "torch/include",
    "torch/share",
    "torch/testing/_internal/py312_intrinsics.py",  # a test that needs Python 3.12 syntax
)
TORCHVISION_EXTENSIONS = ("torchvision.libs", "torchvision/_C.so", "torchvision/image.so")
"""PyPI's are built for CUDA, so they don't load with the CPU's PyTorch. The models and transforms are Python."""
# Removed everywhere: sources, headers, Windows executables, build leftovers, and PyTorch's test libraries.
PRUNED_PATTERNS = (
    *("*.a", "*.c", "*.cpp", "*.h", "*.pc", "*.pyi", "*.exe", ".lock"),
    *("*_test.so", "libbackend_with_compiler.so", "libaoti_custom_ops.so"),
)
# pip's installation records, which contain build paths and checksums of pruned files.
STALE_METADATA = ("RECORD", "REQUESTED", "direct_url.json")


def prune(site: Path) -> None:
    """Remove tests, headers and build-only files."""
    for name in PRUNED_PATHS:
        _remove(site / name)
    if not any(site.glob("torchvision-*+cpu.dist-info")):
        for name in TORCHVISION_EXTENSIONS:
            _remove(site / name)
    for program in (site / "torch/bin").glob("*"):
        if program.name != "torch_shm_manager":  # PyTorch requires this one at import time
            _remove(program)
    for folder in sorted(site.rglob("*")):
        if folder.name in TESTS and folder.is_dir() and str(folder.relative_to(site)) not in KEPT_TESTS:
            shutil.rmtree(folder)
    _prune_kept_tests(site)
    for metadata in site.glob("*.dist-info"):
        for name in STALE_METADATA:
            (metadata / name).unlink(missing_ok=True)
        (metadata / "INSTALLER").write_text("rpm\n")
    for pattern in PRUNED_PATTERNS:
        for file in site.rglob(pattern):
            file.unlink()
    _set_modes(site)


def _set_modes(site: Path) -> None:
    """Make only ELF files executable, and disable the shebang lines of Python modules."""
    programs = set(_elf_files(site))
    for file in filter(Path.is_file, site.rglob("*")):
        file.chmod(0o755 if file in programs else 0o644)
        content = file.read_bytes() if file.suffix == ".py" else b""
        if content.startswith(b"#!"):
            # Remove only the "!", to preserve line numbers.
            file.write_bytes(b"#" + content[2:])


def _prune_kept_tests(site: Path) -> None:
    for kept in KEPT_TESTS:
        for file in (site / kept).iterdir():
            if file.name not in {"__init__.py", "_natype.py"}:
                _remove(file)


def check(tree: Path, build_paths: list[Path]) -> list[str]:
    """Return the tree's problems: symbol versions that RHEL 8 lacks, CUDA, test directories, leaked build paths."""
    problems = []
    objects = _elf_files(tree)
    for file in objects:
        dynamic = _readelf("--dynamic", file)
        symbols = _readelf("--version-info", file)
        problems += [f"{file}: needs {name}, which is CUDA" for name in NEEDED.findall(dynamic) if CUDA.search(name)]
        problems += [f"{file}: is CUDA"] if CUDA.search(file.name) else []
        for library, version in sorted(set(VERSION.findall(symbols))):
            if tuple(map(int, version.split("."))) > MAX_SYMBOL_VERSIONS[library]:
                problems.append(
                    f"{file}: needs {library}_{version}, and RHEL 8 has {_dotted(MAX_SYMBOL_VERSIONS[library])}"
                )
    for path in tree.rglob("*"):
        if path.is_dir() and path.name in TESTS and not any(str(path).endswith(kept) for kept in KEPT_TESTS):
            problems.append(f"{path}: is a test directory")
    for path in filter(Path.is_file, tree.rglob("*")):
        content = path.read_bytes()
        leaked = [folder for folder in build_paths if str(folder).encode() in content]
        problems += [f"{path}: contains the build path {folder}" for folder in leaked]
    if not objects:
        problems.append(f"{tree}: contains no shared object, so nothing was checked")
    glibc = _dotted(MAX_SYMBOL_VERSIONS["GLIBC"])
    print(f"{tree.name}: {len(objects)} shared objects checked against glibc {glibc}, no CUDA")
    return problems


def list_files(buildroot: Path, paths: Iterable[Path]) -> list[str]:
    """Return the spec's file list entries for everything under these paths, with licences marked."""
    lines = []
    for path in sorted(inner for top in paths for inner in (top, *top.rglob("*"))):
        name = f"/{path.relative_to(buildroot)}"
        if path.is_dir():
            lines.append(f'%dir "{name}"')
        elif ".dist-info" in name and re.match(r"(LICEN[SC]E|COPYING|NOTICE|AUTHORS)", path.name, re.IGNORECASE):
            lines.append(f'%license "{name}"')
        else:
            lines.append(f'"{name}"')
    return lines


def _elf_files(tree: Path) -> list[Path]:
    """Return the shared objects and executables, identified by their ELF header because names are unreliable."""
    return sorted(path for path in tree.rglob("*") if path.is_file() and not path.is_symlink() and _is_elf(path))


def _is_elf(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def _readelf(option: str, file: Path) -> str:
    command = ["readelf", "--wide", option, str(file)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, errors="replace").stdout


def _dotted(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def main() -> int:
    """Run a subcommand. Return 1 if the check finds problems."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("prune").add_argument("site", type=Path)
    checking = commands.add_parser("check")
    checking.add_argument("tree", type=Path)
    checking.add_argument("--not-inside", type=Path, action="append", default=[])
    listing = commands.add_parser("list")
    listing.add_argument("buildroot", type=Path)
    listing.add_argument("site", type=Path)
    listing.add_argument("--of-core", nargs="+", required=True)
    options = parser.parse_args()
    if options.command == "prune":
        prune(options.site)
    elif options.command == "list":
        inside = list((options.buildroot / options.site.relative_to("/")).iterdir())
        core = [path for path in inside if path.name in options.of_core]
        Path("core.list").write_text("\n".join([f'%dir "{options.site}"', *list_files(options.buildroot, core), ""]))
        Path("trainer.list").write_text("\n".join(list_files(options.buildroot, set(inside) - set(core))))
    else:
        problems = check(options.tree, options.not_inside)
        print("\n".join(problems), file=sys.stderr, end="\n" if problems else "")
        return 1 if problems else 0
    return 0


if __name__ == "__main__":
    sys.exit(main())
