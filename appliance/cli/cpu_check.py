"""Checks CPU features before NumPy is imported; on an unsupported CPU, the import dies with "Illegal instruction"."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

CPUINFO = Path("/proc/cpuinfo")
_X86_64_V2 = frozenset({"cx16", "lahf_lm", "popcnt", "pni", "ssse3", "sse4_1", "sse4_2"})
"""The x86-64-v2 feature flags as named in /proc/cpuinfo; pni is SSE3."""


def check_cpu() -> None:
    """Exit with an error message if this CPU cannot run the installed NumPy."""
    missing = _missing_features()
    if not missing:
        return

    # Older releases and distribution builds of NumPy have lower requirements, so test the installed one.
    numpy_import = subprocess.run([sys.executable, "-P", "-c", "import numpy"], capture_output=True, check=False)
    if numpy_import.returncode != 0:
        names = ", ".join(sorted(missing))
        sys.exit(
            f"Error: NumPy needs a processor with x86-64-v2, and this one lacks {names}; "
            "give a virtual machine a newer CPU model, such as the host's, or use a newer machine"
        )


def _missing_features() -> frozenset[str]:
    """Return the x86-64-v2 flags that the CPU lacks; empty if it is not an x86 CPU, or its flags can't be read."""
    with contextlib.suppress(OSError), CPUINFO.open() as lines:
        for line in lines:
            if re.match(r"flags\s*:", line):
                return _X86_64_V2.difference(line.split())
    return frozenset()
