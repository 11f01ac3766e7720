"""``p2pfl-node study``."""
