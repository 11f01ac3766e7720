"""The client of the operator API and its response types, for the CLI and the Python API."""
