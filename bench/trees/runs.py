"""What the runs of both frameworks share: the network, and the form of a result."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass

from bench.links.network import Impairment, Link, SiteNamespace, limited_network

SITES = 5


@dataclass(frozen=True, slots=True)
class StudyRun:
    """A whole study.

    Attributes:
        seconds, best_s: the time from the initial model to the study's end, and to its best model.
        sent_bytes: each site's traffic, including headers.
    """

    rounds: int
    seconds: float
    best_s: float
    sent_bytes: Sequence[int]


def network() -> AbstractContextManager[list[SiteNamespace]]:
    """Create the sites. Each run gets a new network, so that it inherits no TCP state."""
    return limited_network([Link(20)] * SITES, Impairment(delay_s=0.025), "bbr")


def read_sent_bytes(sites: Sequence[SiteNamespace]) -> list[int]:
    """Return the bytes that each site has sent so far."""
    return [site.sent_bytes() for site in sites]
