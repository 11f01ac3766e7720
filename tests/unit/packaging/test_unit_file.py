"""The units must work with systemd 239. They may use newer directives only for additional hardening."""

from pathlib import Path

import pytest

UNITS = Path(__file__).parents[3] / "systemd"
KNOWN_TO_239 = {
    *("Description", "Documentation", "Wants", "After", "PartOf", "StartLimitIntervalSec", "StartLimitBurst"),
    *("WantedBy", "Type", "NotifyAccess", "User", "Group", "ExecStartPre", "ExecStart", "ExecReload", "KillMode"),
    *("Restart", "RestartSec", "TimeoutStartSec", "TimeoutStopSec", "WatchdogSec", "UMask", "EnvironmentFile"),
    *("StateDirectory", "StateDirectoryMode", "InaccessiblePaths", "PrivateNetwork", "OOMScoreAdjust"),
    *("MemoryMax", "TasksMax", "LimitNOFILE", "LimitCORE", "AmbientCapabilities", "CapabilityBoundingSet"),
    *("NoNewPrivileges", "ProtectSystem", "ProtectHome", "PrivateTmp", "PrivateDevices"),
    *("ProtectKernelTunables", "ProtectKernelModules", "ProtectControlGroups", "RestrictAddressFamilies"),
    *("RestrictNamespaces", "RestrictRealtime", "MemoryDenyWriteExecute", "LockPersonality", "RemoveIPC"),
    *("KeyringMode", "SystemCallArchitectures", "SystemCallFilter", "SystemCallErrorNumber", "UnsetEnvironment"),
}
"""The directives in use that systemd 239 documents (systemd.unit, systemd.exec and others)."""
HARDENING_ONLY = {
    "ProtectClock": 245,
    "ProtectHostname": 242,
    "ProtectKernelLogs": 244,
    "ProtectProc": 247,
    "RestrictSUIDSGID": 242,
    "OOMPolicy": 243,
    "ProcSubset": 247,
}
"""Newer directives, with the version that introduced each. RHEL 8 warns and ignores them; the node still works."""

REQUIRED = {
    "p2pfl-node": {"MemoryDenyWriteExecute": "yes", "InaccessiblePaths": "-/var/lib/p2pfl-trainer"},
    "p2pfl-trainer": {"PrivateNetwork": "yes", "PartOf": "p2pfl-node.service", "OOMPolicy": "continue"},
}
NO_NAMESPACES = "a machine hardened by the STIG allows no user namespaces"
MUST_NOT_BE_SET = {
    "p2pfl-node": {"PrivateUsers": NO_NAMESPACES},
    "p2pfl-trainer": {
        "PrivateUsers": NO_NAMESPACES,
        "MemoryDenyWriteExecute": "PyTorch writes machine code for convolutions, LSTMs and bfloat16",
        "PrivateDevices": "it hides the GPU",
        "DevicePolicy": "it hides the GPU",
        "ProtectClock": "it hides the GPU in systemd 245 to 253",
    },
}

for_both_units = pytest.mark.parametrize("unit", ["p2pfl-node", "p2pfl-trainer"])


def _directives(unit: str) -> dict[str, str]:
    lines = (UNITS / f"{unit}.service").read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if line and line[0] not in "#[")


@for_both_units
def test_every_directive_is_known_to_rhel_8_or_only_hardens(unit: str) -> None:
    used = _directives(unit).keys()
    assert used <= KNOWN_TO_239 | HARDENING_ONLY.keys()
    assert {"Type", "WatchdogSec", "MemoryMax"} <= used, "the file was read"


@for_both_units
def test_units_isolate_data_from_network(unit: str) -> None:
    assert REQUIRED[unit].items() <= _directives(unit).items()


@pytest.mark.parametrize("directive", ["AmbientCapabilities", "CapabilityBoundingSet"])
def test_only_node_has_capability_and_only_for_low_ports(directive: str) -> None:
    assert _directives("p2pfl-node")[directive] == "CAP_NET_BIND_SERVICE"
    assert _directives("p2pfl-trainer")[directive] == ""


@for_both_units
def test_units_set_no_directive_that_prevents_startup_or_training(unit: str) -> None:
    assert not _directives(unit).keys() & MUST_NOT_BE_SET[unit].keys()
