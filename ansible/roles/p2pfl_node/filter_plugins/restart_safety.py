"""Decides from the result of ``p2pfl-node status --json`` whether the cluster can spare a node for a restart.

The nodes may run an earlier release, so this runs on the control machine, and reads only what all releases report.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any

BLOCKING_FAULTS = (
    # A node may not count towards the quorum.
    "commit:",
    "copy:",
    "disk:",
    "log of ",
    "members:",
    "restore:",
    "signing:",
    "trust anchor:",
    "validation:",
    # A node may not start or connect again.
    "certificate:",
    "revocation list: of the shared CA expired",
    "state:",
)
"""The prefixes of the faults that make a restart unsafe. Those of data, studies and the trainer never do."""
MODEL_LIMIT_KEY = "envelopes.max_message_mib"
"""A model above this limit is a fault of the state, but its remedy is a restart."""


def restart_blockers(result: Mapping[str, Any]) -> list[str]:
    """Return the reasons why a restart is unsafe; empty if it is safe."""
    try:
        status = json.loads(result.get("stdout", ""))
    except ValueError:
        error = result.get("stderr") or result.get("msg")
        return [f"the node does not respond ({error})"]

    reasons = []
    if result["rc"] != 0:
        reasons.append("there is no leader")
    for peer, state in status["peers"].items():
        if state != "up":
            reasons.append(f"{peer} is {state}")
    for peer, cause in status["network"]["unreachable"].items():
        reasons.append(f"{peer} is unreachable ({cause})")
    for fault in status["faults"]:
        if fault.startswith(BLOCKING_FAULTS) and MODEL_LIMIT_KEY not in fault:
            reasons.append(fault)
    return reasons


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"p2pfl_node_restart_blockers": restart_blockers}
