"""Reads and writes docs/reference/results.json: each benchmark's latest results, with its command and machine."""

import json
import os
import platform
import re
import statistics
from pathlib import Path

import msgspec
import torch
from msgspec import Struct

ROOT = Path(__file__).resolve().parents[2]
RESULTS_FILE = ROOT / "docs/reference/results.json"


class Values(tuple[float, ...]):
    """The values of repeated measurements. Tables show their median and range."""

    @property
    def median(self) -> float:
        """The median."""
        return statistics.median(self)

    @property
    def mean(self) -> float:
        """The mean."""
        return statistics.fmean(self)

    def __format__(self, format_spec: str) -> str:
        """Format the median, with the range if there are several values; a dash if there are none."""
        if not self:
            return "–"
        spread = f" ({min(self):{format_spec}} to {max(self):{format_spec}})" if len(self) > 1 else ""
        return f"{self.median:{format_spec}}{spread}"


class Measurement(Struct, frozen=True):
    """The latest measurement of one benchmark.

    Attributes:
        figures: the results by name, with several values if the measurement was repeated.
    """

    command: str
    machine: str
    figures: dict[str, list[float]]

    def __getitem__(self, name: str) -> Values:
        """Return a result's values, so that templates can use ``{rounds[plain_s]:.2f}``."""
        return Values(self.figures[name])


Store = dict[str, Measurement]
"""Measurements by benchmark name."""


def load(file: Path = RESULTS_FILE) -> Store:
    """Load the saved measurements."""
    return msgspec.json.decode(file.read_bytes(), type=Store)


def save(store: Store, file: Path = RESULTS_FILE) -> None:
    """Overwrite the file with these measurements."""
    content = json.dumps(msgspec.to_builtins(dict(sorted(store.items()))), indent=2)
    # Keep each list of values on one line.
    compact = re.sub(
        r"\[\s+([^]]*?)\s+\]", lambda match: f"[{', '.join(match[1].split())}]".replace(",,", ","), content
    )
    file.write_text(compact + "\n", encoding="utf-8")


def describe_machine() -> str:
    """Describe this machine's hardware and software versions."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.partition(": ")[2] for line in lines if line.startswith("model name")), platform.machine())
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    cores = len(os.sched_getaffinity(0))
    gpu = torch.cuda.get_device_name() if torch.cuda.is_available() else "no GPU"
    versions = f"Python {platform.python_version()}, PyTorch {torch.__version__.partition('+')[0]}"
    return f"{cores} cores ({model}), {memory:.0f} GB of memory, {gpu}, {versions}"
