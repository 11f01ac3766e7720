"""Study operations shared by the CLI and the Python API."""
