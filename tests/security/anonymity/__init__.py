"""Measures how well an honest-but-curious aggregator can link sealed updates to their authors."""
