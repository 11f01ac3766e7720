"""Descriptions of a study's methods in plain words."""
