"""Flower apps whose clients train nothing, one module for each variant in ``bench.wan``."""
