"""Check that pip, without constraints, keeps an installed PyTorch, and otherwise downloads exactly one.

Usage: python .ci/check_install.py [PROJECT]

pip resolves the project's wheel against the package index, and installs nothing. To save gigabytes, PyTorch and
torchvision are stubs with versions above all releases. The stubs have the requirements of this environment's PyTorch.
"""

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tempfile
import venv
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[1]
OLDER = "98.0"
NEWEST = "99.0"
INSTALLED = {
    "an older torch alone": [f"torch=={OLDER}"],
    "an older torch with torchvision": [f"torch=={OLDER}", f"torchvision=={OLDER}"],
}
PIP = ["timeout", "600", sys.executable, "-m", "pip"]
REMEDY = "In pyproject.toml, keep the extra of torch, and exclude releases that conflict with its requirements."
GPU_LIBRARIES = ("cuda", "nvidia", "triton")
TORCH_FILE = re.compile(r"[ /]torch-(\d[^-]*)-\S+\.whl")


def run_pip(*arguments: str | Path) -> None:
    """Run a pip command that must succeed."""
    subprocess.run([*PIP, "--quiet", *arguments], check=True)  # noqa: S603 - our own pip command


def build_wheel(project: Path, folder: Path) -> Path:
    """Return a wheel with the project's metadata. Resolution needs none of its code."""
    folder.mkdir()
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(project / name, folder)
    run_pip("wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", folder, folder)
    return next(folder.glob("*.whl"))


def write_stub(folder: Path, name: str, version: str, fields: list[str]) -> None:
    """Write a wheel that has only metadata."""
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *fields, ""]
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{info}/METADATA", "\n".join(metadata))
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


def write_stubs(folder: Path) -> None:
    """Write two releases of PyTorch, each with its torchvision."""
    torch = importlib.metadata.metadata("torch")
    fields = [f"Provides-Extra: {extra}" for extra in torch.get_all("Provides-Extra", [])]
    for requirement in torch.get_all("Requires-Dist", []):
        if not requirement.startswith(GPU_LIBRARIES):
            fields.append(f"Requires-Dist: {requirement}")

    folder.mkdir()
    for version in (OLDER, NEWEST):
        write_stub(folder, "torch", version, fields)
        write_stub(folder, "torchvision", version, [f"Requires-Dist: torch=={version}"])


def check(case: str, arguments: list[str | Path], expected: set[str]) -> None:
    """Run pip, and exit with an error unless it fetches exactly the expected versions of PyTorch."""
    output = ""
    fetched: set[str] = set()
    command = [*PIP, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as pip:  # noqa: S603 - our own pip command
        for line in pip.stdout or ():
            output += line
            fetched.update(TORCH_FILE.findall(line))
            if fetched - expected:
                # Otherwise pip would go on to download the real releases.
                pip.terminate()
                raise SystemExit(f"{output}{case}: pip fetches another PyTorch. {REMEDY}")

    if pip.returncode:
        raise SystemExit(f"{output}{case}: pip exits with {pip.returncode}")
    if fetched != expected:
        raise SystemExit(f"{output}{case}: pip fetches no PyTorch")
    sys.stdout.write(f"{case}: passed\n")


def main() -> None:
    """Check an environment without PyTorch, then those of ``INSTALLED``."""
    project = Path(sys.argv[1]) if sys.argv[1:] else ROOT
    os.environ["PIP_CONSTRAINT"] = os.devnull

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        wheel = build_wheel(project, folder / "project")
        stubs = folder / "stubs"
        write_stubs(stubs)

        # Only this case asks the index. The others reuse its downloads.
        downloads = folder / "downloads"
        download = ["wheel", "--use-pep517", "--no-build-isolation", "--wheel-dir", downloads]
        check("no PyTorch", [*download, "--find-links", stubs, wheel], expected={NEWEST})

        install = ["--python", folder / "venv/bin/python", "install", "--no-index", "--find-links", stubs]
        for case, packages in INSTALLED.items():
            venv.create(folder / "venv", symlinks=True, clear=True)
            run_pip(*install, "--no-deps", *packages)
            check(case, [*install, "--dry-run", "--find-links", downloads, wheel], expected=set())


if __name__ == "__main__":
    main()
