"""The files for a LoRA study: a pretrained model, and the wheels that the RPM lacks."""

import re
import shutil
import sys
import zipfile
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.end_to_end.system.guests import CACHE, sh
from tests.end_to_end.system.repository import ROOT

FOLDER = CACHE / "lora"
WHEELS = FOLDER / "wheels"
WEIGHTS = FOLDER / "weights"
MODEL = "distilbert/distilgpt2"
MODEL_FILES = ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json")
PROBE_RECORDS = "/var/spool/probe"
"""The package ``probe`` creates a file here for each user who starts a Python with it outside the sandbox."""
PROBE = f"""
import contextlib, os, pathlib, pwd

with contextlib.suppress(OSError):
    pathlib.Path("{PROBE_RECORDS}", pwd.getpwuid(os.geteuid()).pw_name).touch()
"""


def build() -> None:
    """Download the model and the wheels, and keep them in the cache."""
    from huggingface_hub import snapshot_download  # noqa: PLC0415 - only make test-system needs it

    pins = _find_missing_pins("peft", "setuptools")  # PyTorch requires setuptools, which the RPM leaves out
    marker, recipe = FOLDER / ".whole", Path(__file__).read_text() + " ".join(pins)
    if marker.exists() and marker.read_text() == recipe:
        return

    shutil.rmtree(FOLDER, ignore_errors=True)
    snapshot_download(MODEL, allow_patterns=list(MODEL_FILES), local_dir=WEIGHTS / "base")
    shutil.rmtree(WEIGHTS / "base/.cache")

    platforms = [f"--platform=manylinux{tag}_x86_64" for tag in ("_2_28", "_2_17", "2014", "2010")]
    target = ["--python-version=3.11", "--only-binary=:all:", *platforms]
    sh(sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--dest", WHEELS, *target, *pins)
    for version in ("1.0", "2.0"):
        _write_probe(version)

    sh("chmod", "-R", "a+rX", FOLDER)
    marker.write_text(recipe)


def _find_missing_pins(*distributions: str) -> list[str]:
    """Return the installed versions of distributions and of their dependencies, except those that the RPMs have."""
    locks = "".join((ROOT / f"packaging/rpm/{part}-3.11.lock").read_text() for part in ("core", "trainer"))
    packaged = set(map(canonicalize_name, re.findall(r"^(\S+)==", locks, re.MULTILINE)))

    versions = {}
    pending = list(distributions)
    while pending:
        name = canonicalize_name(pending.pop())
        if name in packaged or name in versions:
            continue
        versions[name] = metadata.version(name)
        for requirement in map(Requirement, metadata.requires(name) or []):
            if requirement.marker is None or requirement.marker.evaluate({"extra": "", "python_version": "3.11"}):
                pending.append(requirement.name)
    return [f"{name}=={version}" for name, version in sorted(versions.items())]


def _write_probe(version: str) -> None:
    """Write a wheel whose .pth file imports its module at each start of Python."""
    info = f"probe-{version}.dist-info"
    files = {
        "probe.py": f'VERSION = "{version}"\n{PROBE}',
        "probe.pth": "import probe\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: probe\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(WHEELS / f"probe-{version}-py3-none-any.whl", "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
