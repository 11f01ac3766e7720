"""Derives the description of a table that a site may publish."""
