"""``p2pfl-node model``: the commands that list, export, apply, compare and roll back models."""
