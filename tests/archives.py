"""Options for extracting the tests' own tar archives on every supported Python."""

import tarfile

DATA_FILTER = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
"""Python 3.12 and 3.13 warn without a filter. Python 3.11.2, which Debian 12 has, accepts none."""
