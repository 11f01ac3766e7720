"""All of p2pfl-node: the node, the trainer and the commands. docs/internals/architecture.md maps the packages."""

import sys

from appliance.moved_modules import MovedModuleFinder

__version__ = "0.8.0"
"""The installed release, as a string."""

sys.meta_path.append(MovedModuleFinder())
