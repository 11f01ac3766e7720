"""What ``test_config.py`` shares with other tests."""

MINIMAL_CONFIG = """\
node = "node1"

[cluster]
name = "c"

[cluster.members]
node0 = { host = "10.0.0.1" }
node1 = { host = "10.0.0.2" }
node2 = { host = "10.0.0.3" }

[identity]
ca = "ca.pem"
certificate = "node.pem"
private_key = "node.key"
"""
