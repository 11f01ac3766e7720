"""Status, event history, peer reports and stall detection of a running node."""
