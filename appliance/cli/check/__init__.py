"""``p2pfl-node check``: validates the configuration and the connections to peers, or dry-runs a study."""
