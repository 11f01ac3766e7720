"""The operator API: status, diagnostics, administration, Prometheus metrics and the web console."""
