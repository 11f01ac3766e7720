"""``p2pfl-node member``."""
