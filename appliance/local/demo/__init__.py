"""The demo: five real nodes on loopback, a leader failover, and the paper's two tables."""
