"""A result as tables, charts and files."""
