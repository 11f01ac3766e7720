"""A node's configuration: ``node.toml`` and the cluster file."""
