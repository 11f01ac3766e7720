"""Checks CPU features before NumPy is imported; on an unsupported CPU, the import dies with "Illegal instruction"."""

import re
import subprocess
import sys
from pathlib import Path

CPUINFO = Path("/proc/cpuinfo")
_X86_64_V2 = frozenset({"cx16", "lahf_lm", "popcnt", "pni", "ssse3", "sse4_1", "sse4_2"})
"""The x86-64-v2 feature flags as named in /proc/cpuinfo; pni is SSE3."""


def check_cpu() -> None:
    """Exit with an error message if this CPU cannot run the installed NumPy."""
    try:
        with CPUINFO.open() as lines:
            flags = next((line.split() for line in lines if re.match(r"flags\s*:", line)), None)
    except OSError:
        return
    if flags is None or not (missing := _X86_64_V2.difference(flags)):  # None: not x86
        return
    # Older releases and distribution builds of NumPy have lower requirements, so test the installed one.
    if subprocess.run([sys.executable, "-P", "-c", "import numpy"], capture_output=True, check=False).returncode:
        sys.exit(
            f"Error: NumPy needs a processor with x86-64-v2, and this one lacks {', '.join(sorted(missing))}; "
            "give a virtual machine a newer CPU model, such as the host's, or use a newer machine"
        )
