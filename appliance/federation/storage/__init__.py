"""Durable storage: atomic file writes, the consensus write-ahead log, and the stores for models and evaluations."""
