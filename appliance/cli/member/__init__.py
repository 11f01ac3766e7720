"""``p2pfl-node member``: the commands that found a cluster, change its members and recover it."""
