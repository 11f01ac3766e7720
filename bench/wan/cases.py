"""What is measured: the model, the links, and the transfer times that follow from them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from appliance.protocol.model_metadata import Encoding
from bench.links.network import Impairment, Link

FlowerVariant = Literal["fedavg", "secaggplus", "start_server", "fast_server"]
"""``fast_server`` is ``start_server`` at a further site, whose link is never the bottleneck."""
FAST_LINK = Link(10_000)


@dataclass(frozen=True, slots=True)
class Case:
    """One model on one network.

    Attributes:
        mb: the model's size in MB.
        flower: the variants of Flower that run on the same network, after p2pfl-node.
        compressions: the values of ``delivery.compression`` with which p2pfl-node runs.
    """

    mb: float
    links: Sequence[Link]
    exchange: str = "sum"
    impairment: Impairment | None = None
    congestion_control: str | None = None
    flower: Sequence[FlowerVariant] = ()
    compressions: Sequence[str] = ("float32",)

    @property
    def aggregator_bound_s(self) -> float:
        """The time to upload all updates to the site with the fastest link, and then to download the model."""
        rates = [link.mbit for link in self.links]
        return 2 * 8 * self.mb * max((len(rates) - 1) / max(rates), 1 / min(rates))

    @property
    def all_reduce_bound_s(self) -> float:
        """The time of a reduce-scatter and an all-gather with equal shards, on the slowest link."""
        sites = len(self.links)
        return 2 * (sites - 1) / sites * 8 * self.mb / min(link.mbit for link in self.links)


def build_links(nodes: int, rates: Sequence[float], outbound_only: Sequence[int] = ()) -> list[Link]:
    """Return each node's link. The rates are those of the last nodes, and the first rate also applies to the rest."""
    if len(rates) > nodes:
        raise ValueError(f"there are {len(rates)} rates for {nodes} nodes")
    if not set(outbound_only) < set(range(nodes)):
        raise ValueError(f"the nodes are numbered 0 to {nodes - 1}, and at least one must accept connections")
    padded = [rates[0]] * (nodes - len(rates)) + list(rates)
    return [Link(rate, index in outbound_only) for index, rate in enumerate(padded)]


SUITE: Mapping[str, Case] = {
    "base": Case(10, build_links(5, [50]), flower=get_args(FlowerVariant), compressions=get_args(Encoding)),
    "ten": Case(10, build_links(10, [20])),
    # Under loss, the congestion control decides the throughput, so this case does not leave it to the machine.
    "lossy": Case(10, build_links(5, [50]), impairment=Impairment(0.03, 0.05), congestion_control="bbr"),
    "uneven": Case(2, build_links(5, [50, 1])),
    "sealed": Case(10, build_links(5, [50]), exchange="sealed"),
    "long": Case(
        100,
        build_links(3, [300]),
        impairment=Impairment(delay_s=0.05),
        congestion_control="bbr",
        flower=("start_server", "fast_server"),
    ),
}
