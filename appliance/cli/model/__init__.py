"""``p2pfl-node model``."""
