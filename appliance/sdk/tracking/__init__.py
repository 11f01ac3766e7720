"""Exports of a study's metrics to experiment tracking tools."""
