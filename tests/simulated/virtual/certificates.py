"""Lets the certificates of virtual nodes expire, and renews them. The key stays the same."""

from datetime import datetime, timedelta

from appliance.cluster.pki.authority import NODE_LIFETIME, Authority, certificate_pem
from appliance.cluster.pki.ca_store import CaStore
from appliance.common.ids import NodeName
from appliance.node.membership.member_identity import read_private_key
from appliance.system.files import write_atomically
from tests.simulated.virtual.cluster import Cluster


def expire_certificate(
    cluster: Cluster, name: NodeName, in_s: float = 10.0, authority: Authority | None = None
) -> None:
    """Install a certificate that expires after ``in_s`` virtual seconds. A running node loads it within five.

    ``authority`` is the member's own CA, if it has one. Unlike a real node, a virtual one can start after the expiry.
    """
    _install(cluster, name, authority, cluster.wall_time() + timedelta(seconds=in_s) - NODE_LIFETIME)


def renew_certificate(cluster: Cluster, name: NodeName, authority: Authority | None = None) -> None:
    """Install a certificate of the usual lifetime. A running node loads it within five virtual seconds."""
    _install(cluster, name, authority, None)


def _install(cluster: Cluster, name: NodeName, authority: Authority | None, issued_at: datetime | None) -> None:
    files, authority = cluster.configs[name].own_identity, authority or CaStore.open(cluster.folder / "c/ca").authority
    certificate = authority.issue(name, read_private_key(files.private_key).public_key(), now=issued_at)
    write_atomically(files.certificate, certificate_pem(certificate))
