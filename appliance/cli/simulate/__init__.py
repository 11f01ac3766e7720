"""``p2pfl-node simulate``: its options, the sites that they describe, and its output."""
