"""An expired leader is replaced in a cluster that has nodes of the last release and of this checkout."""

from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from appliance.cluster.pki.authority import NODE_LIFETIME, certificate_pem
from appliance.cluster.pki.ca_store import CaStore
from appliance.config.config import load
from appliance.node.membership.member_identity import read_private_key
from appliance.system.files import write_atomically
from tests.compatibility.releases.released import has_code
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.mixed_cluster import NEW, OLD, RELEASE, MixedCluster
from tests.end_to_end.stories.release_nodes import WITHIN_S, Node


def install_certificate(node: Node, lifetime: timedelta) -> None:
    files = load(node.file).identity
    authority, key = CaStore.open(node.folder.parent / "ca").authority, read_private_key(files.private_key)
    certificate = authority.issue(node.folder.name, key.public_key(), now=datetime.now(UTC) + lifetime - NODE_LIFETIME)
    write_atomically(files.certificate, certificate_pem(certificate))


@pytest.mark.release
@pytest.mark.skipif(not has_code(RELEASE), reason="needs the repository's history")
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("expiring", "others"), [(NEW, OLD), (OLD, NEW)])
def test_expired_leader_is_replaced_and_rejoins(tmp_path: Path, expiring: str, others: str) -> None:
    first, *rest = nodes = MixedCluster(tmp_path).nodes
    name = first.folder.name

    def find_leader() -> str | None:
        return rest[0].get("/v1/status")["leader"]

    def leads() -> bool:
        if (leader := find_leader()) not in (None, name):
            next(node for node in rest if node.folder.name == leader).check_output("resign")
            until(lambda: find_leader() != leader, "the leader has resigned", within_s=WITHIN_S)
        return leader == name

    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.close)
            node.start(expiring if node is first else others, "--no-trainer")
        until(leads, f"{name} leads", within_s=WITHIN_S)
        install_certificate(first, timedelta(seconds=8))
        until(lambda: rest[0].get("/v1/status")["peers"][name] == "down", f"{name} is down", within_s=20)
        until(lambda: find_leader() not in (None, name), "another node leads", within_s=15)
        install_certificate(first, NODE_LIFETIME)
        until(lambda: first.get("/v1/status")["leader"] in {each.folder.name for each in rest}, f"{name} follows")
        until(lambda: rest[0].get("/v1/status")["peers"][name] == "up", f"{name} is up")
