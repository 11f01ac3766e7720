"""The demo: five real nodes on loopback, a leader failover, and Tables I and II of Behera et al."""
