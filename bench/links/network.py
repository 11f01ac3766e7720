"""A star network: each site is a network namespace, and its link to the hub is rate-limited in both directions.

    with limited_network([Link(50), Link(50), Link(5, outbound_only=True)]) as sites:
        subprocess.Popen(sites[0].command("p2pfl-node", "run", "--config", config))  # listens on sites[0].address
        sites[2].cut_connections()

The caller needs neither root nor namespaces of its own, and reaches the sites' Unix sockets as usual. The namespaces
have no names. Each is held by a process that exits with the caller, so nothing is left behind even after a SIGKILL.
The caller must stop the programs that it has started in them.
"""

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.demo.cluster_checks import wait_until
from bench.links import forwarder

MAX_SITES = 250
_STARTUP_TIMEOUT_S = 30.0
_HOLD = ("sh", "-c", "echo ready && exec cat")
_DROP_INBOUND = """
table inet firewall {
    chain input {
        type filter hook input priority 0
        iifname eth0 tcp flags & (syn | ack) == syn drop
    }
}
"""


@dataclass(frozen=True, slots=True)
class Link:
    """A site's link.

    Attributes:
        mbit: the rate in each direction, in Mbit/s, including all headers.
        outbound_only: whether a firewall silently drops inbound TCP connections.
    """

    mbit: float
    outbound_only: bool = False


@dataclass(frozen=True, slots=True)
class Impairment:
    """What happens to the packets between any two sites, in each direction.

    Attributes:
        loss: the probability that a packet is dropped.
        delay_s: the one-way delay. The round-trip time is twice this.
        seed: the seed of the losses.
    """

    loss: float = 0.0
    delay_s: float = 0.0
    seed: int = 0


@dataclass(frozen=True, slots=True)
class Namespace:
    """A network namespace, identified by the process that holds it."""

    pid: int

    def command(self, *arguments: object) -> list[str]:
        """Return the command line that runs a program in this namespace. The program keeps the command's PID."""
        return ["nsenter", f"--target={self.pid}", "--user", "--net", "--preserve-credentials", *map(str, arguments)]

    def run(self, *arguments: object, stdin: str = "") -> str:
        """Run a program in this namespace and return its output. Raises OperatorError if it fails."""
        result = subprocess.run(self.command(*arguments), input=stdin, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise OperatorError(f"`{' '.join(map(str, arguments))}` failed: {result.stderr.strip()}")
        return result.stdout

    def configure(self, *commands: str) -> None:
        """Run commands of ``ip``."""
        self.run("ip", "-batch", "-", stdin="\n".join(commands) + "\n")


@dataclass(frozen=True, slots=True)
class SiteNamespace(Namespace):
    """A site's namespace, with its end of the link."""

    index: int
    hub: Namespace

    @property
    def address(self) -> str:
        """The site's IP address."""
        return f"10.77.0.{self.index + 1}"

    @property
    def hub_port(self) -> str:
        """The name of the link's other end, in the hub."""
        return f"port{self.index}"

    def set_rate(self, mbit: float) -> None:
        """Limit the link in both directions, also while it is in use."""
        bucket = ("root", "tbf", "rate", f"{mbit}mbit", "burst", "64kb", "latency", "50ms")
        self.run("tc", "qdisc", "replace", "dev", "eth0", *bucket)
        self.hub.run("tc", "qdisc", "replace", "dev", self.hub_port, *bucket)

    def set_connected(self, connected: bool) -> None:
        """Disconnect or reconnect the site. Its packets vanish in the hub, so that neither end gets an error."""
        state = "forwarding" if connected else "disabled"
        self.hub.run("bridge", "link", "set", "dev", self.hub_port, "state", state)

    def cut_connections(self) -> None:
        """Reset the site's established TCP connections. Needs a kernel with ``CONFIG_INET_DIAG_DESTROY``."""
        self.run("ss", "--kill", "--tcp", "state", "established")

    def sent_bytes(self) -> int:
        """Return the bytes that the site has sent over its link."""
        lines = Path(f"/proc/{self.pid}/net/dev").read_text().splitlines()
        return next(int(line.partition(":")[2].split()[8]) for line in lines if line.strip().startswith("eth0:"))


@contextmanager
def limited_network(
    links: Sequence[Link], impairment: Impairment | None = None, congestion_control: str | None = None
) -> Iterator[list[SiteNamespace]]:
    """Create one site for each link. Raises OperatorError if this machine lacks a tool or a kernel feature.

    Args:
        congestion_control: the sites' TCP congestion control, such as ``cubic``; by default, this machine's.
    """
    if len(links) > MAX_SITES:
        raise OperatorError(f"the network has addresses for at most {MAX_SITES} sites")
    with ExitStack() as stack:
        hub = Namespace(stack.enter_context(_running(["unshare", "--map-root-user", "--net", *_HOLD])))
        sites = [
            SiteNamespace(stack.enter_context(_running(hub.command("unshare", "--net", *_HOLD))), index, hub)
            for index in range(len(links))
        ]
        for site, link in zip(sites, links, strict=True):
            _add_link(site, link, congestion_control)
        if impairment is None:
            _add_bridge(hub, "hub", *(site.hub_port for site in sites))
        else:
            # The forwarder is the switch, so that a packet passes through user space only once.
            options = (len(sites), impairment.loss, impairment.delay_s, impairment.seed)
            stack.enter_context(_running(hub.command(sys.executable, "-I", forwarder.__file__, *options)))
            for site in sites:
                tap = forwarder.tap_name(site.index)
                hub.configure(f"link set {tap} txqueuelen {forwarder.QUEUE_PACKETS}")
                _add_bridge(hub, f"bridge{site.index}", site.hub_port, tap)
        # The kernel takes up to a second to notice a carrier, and drops packets until then.
        wait_until(lambda: _is_forwarding(hub, sites), "the links to come up", _STARTUP_TIMEOUT_S)
        yield sites


def _is_forwarding(hub: Namespace, sites: Sequence[SiteNamespace]) -> bool:
    ports = json.loads(hub.run("bridge", "-json", "link", "show"))
    return all(port["state"] == "forwarding" for port in ports) and all(
        "state UP" in site.run("ip", "link", "show", "eth0") for site in sites
    )


def _add_link(site: SiteNamespace, link: Link, congestion_control: str | None) -> None:
    site.hub.configure(f"link add {site.hub_port} type veth peer name eth0 netns {site.pid}")
    site.configure(
        "link set lo up",
        f"link set eth0 address {forwarder.mac_address(site.index).hex(':')} up",
        f"address add {site.address}/32 dev eth0",
        "route add 10.77.0.0/24 dev eth0" + (f" congctl {congestion_control}" if congestion_control else ""),
    )
    site.set_rate(link.mbit)
    if link.outbound_only:
        site.run("nft", "--file", "-", stdin=_DROP_INBOUND)


def _add_bridge(hub: Namespace, name: str, *ports: str) -> None:
    hub.configure(f"link add name {name} up type bridge", *(f"link set {port} master {name} up" for port in ports))


@contextmanager
def _running(command: Sequence[str]) -> Iterator[int]:
    """Run a program that prints a line when it is ready, and exits when its stdin closes. Yield its PID."""
    pipe = subprocess.PIPE
    try:
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
    except OSError as error:
        raise OperatorError(f"can't create the network: {error}") from None
    with process:
        try:
            assert process.stdout is not None
            if not process.stdout.readline():
                raise OperatorError(f"can't create the network: {process.communicate()[1].strip()}")
            yield process.pid
        finally:
            process.kill()
