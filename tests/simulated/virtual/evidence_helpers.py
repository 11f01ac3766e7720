"""What ``test_evidence.py`` shares with other tests."""

import json
from pathlib import Path
from typing import Any

from appliance.evidence import check

Payload = dict[str, Any]

ROOT = check.RootOfTrust([["node0", "node1", "node2", "node3"]])


def verify(directory: Path, evidence: Payload, root: check.RootOfTrust | None = ROOT) -> list[str]:
    (directory / "evidence.json").write_text(json.dumps(evidence))
    return check.check(directory / "evidence.json", directory / "c/node0/tls/ca.pem", [], root=root)
