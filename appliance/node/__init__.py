"""The node process: its participant and aggregator threads, handlers, local APIs, status, summaries and membership."""
