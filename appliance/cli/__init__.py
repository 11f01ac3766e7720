"""The ``p2pfl-node`` command-line interface."""

import sys

_PORTABLE = {"pki", "evidence", "--version"}
"""What Ansible's control machine and auditors run. These may use another Unix, such as macOS."""


def _is_platform_supported() -> bool:
    """Return whether this operating system can run the command on the command line."""
    if sys.platform == "win32":
        return False
    command = sys.argv[1] if len(sys.argv) > 1 else None
    return sys.platform == "linux" or command in _PORTABLE


# Checked here, before any command imports a module that other systems lack. The standalone client omits this package.
if not _is_platform_supported():
    sys.exit("Error: this command needs Linux; use a Linux virtual machine or container")
