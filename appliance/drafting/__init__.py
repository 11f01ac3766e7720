"""Drafts study files from a table, descriptions, code or another study, and the descriptions that a site publishes."""
