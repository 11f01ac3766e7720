"""What the cluster is doing, what is wrong, and the remedy: status, diagnostics, history and stall detection."""
