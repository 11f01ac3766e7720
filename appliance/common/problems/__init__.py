"""The table of all problems that a node reports, in one module for each topic.

A new problem is one entry here, and the place that reports it. The manual's list is generated from them,
with the example values in docs/problems.toml.
"""

from typing import NamedTuple

STATUS_COMMAND = "p2pfl-node status"
CHECK_COMMAND = "p2pfl-node check"


class Problem(NamedTuple):
    """A type of problem. Its texts are templates, which ``str.format`` fills with the facts of one occurrence.

    Attributes:
        kind: the stable identifier in the API. The variants of a problem have the same kind.
        service_command: replaces ``command`` on a node that runs as the installed systemd service.
        on: where to run the command.
        line: for a fault or a failed connection, its text in the log and in the API's text fields.
    """

    kind: str
    message: str
    remedy: str = ""
    command: str = ""
    service_command: str = ""
    on: str = "{node}"
    line: str = "{reason}"
