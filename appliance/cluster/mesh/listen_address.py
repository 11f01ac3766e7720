"""The address on which a node listens, and the configuration keys that it comes from."""

import errno
from typing import NamedTuple

from appliance.common.ids import NodeName
from appliance.protocol.settings import Member, split_host_port


class ListenAddress(NamedTuple):
    """A local address, with the keys of its host and port."""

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
        return (
            f"{self.host_key}: can't listen on {self.host} ({error.strerror or error}); it must be an address of this "
            "machine (behind NAT, set network.listen to one)"
        )


def find_listen_address(node: NodeName, member: Member, listen: str | None) -> ListenAddress | None:
    """Return where a node listens, given its ``network.listen``. An outbound-only member does not listen."""
    if member.is_outbound_only:
        return None
    if listen is not None:
        return ListenAddress(*split_host_port(listen), "network.listen", "network.listen")
    key = f"cluster.members.{node}"
    return ListenAddress(member.host, member.mesh_port, f"{key}.host", f"{key}.mesh_port")
