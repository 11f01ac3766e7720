"""What ``test_links.py`` shares with other tests."""

import shutil
import subprocess

import pytest

PROGRAMS = ("unshare", "nsenter", "ip", "tc", "ss", "nft")


def _can_limit_links() -> bool:
    if not all(map(shutil.which, PROGRAMS)):
        return False
    probe = ["unshare", "--map-root-user", "--net", "tc", "qdisc", "add", "dev", "lo", "root", "pfifo"]
    return subprocess.run(probe, check=False).returncode == 0


needs_namespaces = pytest.mark.skipif(not _can_limit_links(), reason=f"needs user namespaces and {', '.join(PROGRAMS)}")
