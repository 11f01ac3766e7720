"""The arithmetic on updates: strategies, model serialization and evaluation statistics. No I/O."""
