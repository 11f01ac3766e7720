"""The address on which a node listens, and the configuration keys that it comes from."""

import errno
from typing import NamedTuple

from appliance.common.ids import NodeName
from appliance.protocol.settings import Member, split_host_port


class ListenAddress(NamedTuple):
    """A local address, with the configuration keys that its host and its port come from."""

    host: str
    port: int
    host_key: str
    port_key: str

    def describe_error(self, error: OSError) -> str:
        """Describe a failure to listen, with its remedy."""
        if error.errno == errno.EADDRINUSE:
            remedy = "stop that one, or choose another port"
            return f"{self.port_key}: port {self.port} is in use by another process; {remedy}"
        if error.errno == errno.EACCES:
            return (
                f"{self.port_key}: port {self.port} needs privileges (CAP_NET_BIND_SERVICE), which the installed "
                "service has; or forward it to a port above 1023, and set network.listen"
            )

        reason = error.strerror or error
        return (
            f"{self.host_key}: can't listen on {self.host} ({reason}); it must be an address of this "
            "machine (behind NAT, set network.listen to one)"
        )


def find_listen_address(node: NodeName, member: Member, listen: str | None) -> ListenAddress | None:
    """Return where a node listens, given its ``network.listen``; None for an outbound-only member, which does not."""
    if member.is_outbound_only:
        return None
    if listen is not None:
        host, port = split_host_port(listen)
        return ListenAddress(host=host, port=port, host_key="network.listen", port_key="network.listen")

    key = f"cluster.members.{node}"
    return ListenAddress(host=member.host, port=member.mesh_port, host_key=f"{key}.host", port_key=f"{key}.mesh_port")
