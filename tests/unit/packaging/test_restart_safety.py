"""The playbooks wait only for what makes a restart unsafe."""

import json
import runpy

import pytest

from appliance.common.errors import OperatorError
from appliance.common.fault_registry import Fault
from appliance.common.problems import faults
from appliance.node.handlers.model_downloader import _too_large_error
from tests.unit.packaging.ansible_helpers import ROLE

restart_blockers = runpy.run_path(str(ROLE / "filter_plugins/restart_safety.py"))["restart_blockers"]


def _result(*found, rc=0, peer="up", unreachable=()):
    """Return the result of the command, with only fields that release 0.4 has too."""
    lines = [f"{fault.area}: {fault.text}" for fault in found]
    status = {"peers": {"node2": peer}, "network": {"unreachable": dict(unreachable)}, "faults": lines}
    return {"rc": rc, "stdout": json.dumps(status)}


def _error(area):
    return Fault.from_error(area, OperatorError("the cause"))


@pytest.mark.parametrize(
    "fault",
    [
        *map(_error, ["data", "task", "trainer", "training", "checkpoint", "study", "metrics", "export"]),
        Fault.from_error("state", _too_large_error(2**30)),
        Fault(faults.FILE_EXPIRES, owner="node", path="node.pem", days=9),
        Fault(faults.SHARED_CRL_EXPIRES, expires="expires on Monday"),
    ],
    ids=lambda fault: fault.area,
)
def test_fault_that_leaves_the_quorum_intact_blocks_nothing(fault):
    assert restart_blockers(_result(fault)) == []


@pytest.mark.parametrize(
    "fault",
    [
        *map(_error, ["state", "certificate"]),
        *map(Fault, [faults.NOT_SIGNING, faults.RESTORED, faults.NO_CONSENSUS_KEY]),
        Fault(faults.LOST_ENTRIES, node="node2", previous=9, current=3),
        Fault(faults.OTHER_VOTERS, leader="node2"),
        Fault(faults.ENTRY_REJECTED, index=3, leader="node2", reason="the cause"),
        Fault(faults.RUNNING_TWICE, nodes="node2", are="is"),
        Fault(faults.SHARED_CRL_EXPIRES, expires="expired on Monday"),
    ],
    ids=lambda fault: fault.area,
)
def test_fault_that_endangers_the_quorum_is_the_reason(fault):
    (reason,) = restart_blockers(_result(_error("data"), fault))
    assert fault.text in reason


@pytest.mark.parametrize(
    ("result", "named"),
    [
        (_result(rc=3), "leader"),
        (_result(peer="down"), "node2"),
        (_result(unreachable={"node2": "timed out"}), "timed out"),
        ({"rc": 1, "stdout": "", "stderr": "not running"}, "not running"),
    ],
)
def test_missing_leader_or_node_is_the_reason(result, named):
    (reason,) = restart_blockers(result)
    assert named in reason
