"""p2pfl-node: federated learning with no server to lose."""

import sys

from appliance.moved_modules import MovedModuleFinder

__version__ = "0.7.0"

sys.meta_path.append(MovedModuleFinder())
