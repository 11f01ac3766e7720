"""The ``p2pfl-node`` command-line interface."""

import sys

_PORTABLE = {"pki", "evidence", "--version"}
"""What Ansible's control machine and auditors run. These may use another Unix, such as macOS."""

# Checked here, before any command imports a module that other systems lack. The standalone client omits this package.
if sys.platform == "win32" or (sys.platform != "linux" and _PORTABLE.isdisjoint(sys.argv[1:2])):
    sys.exit("Error: this command needs Linux; use a Linux virtual machine or container")
