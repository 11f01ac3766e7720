"""``p2pfl-node check``."""
