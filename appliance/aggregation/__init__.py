"""Aggregation strategies, model serialization, update compression and evaluation statistics. No I/O."""
