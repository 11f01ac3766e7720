"""Compares the size of a study's model with this node's size limit, its disk, and the study's deadline."""

import contextlib
import os
import shutil
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from appliance.cli.shared.disclosure import format_warning
from appliance.common.errors import OperatorError
from appliance.common.sizes import format_rate, format_size
from appliance.config.config import Config
from appliance.node.status.formatting import format_duration
from appliance.protocol.capacity import (
    SLOWEST_LINK_BYTES_PER_S,
    bottleneck_bytes,
    global_model_bytes,
    round_disk_bytes,
    suggested_deadline_s,
)
from appliance.protocol.model_metadata import Encoding
from appliance.protocol.settings import Delivery
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_width_error
from appliance.sdk.client import NodeApi
from appliance.sdk.views.status import NetworkView

_WIDTHS: tuple[Encoding, ...] = "float16", "int8"
MIN_SAVING_S = 15.0
"""Compression is suggested if 16 bits save this much time in each round."""


def observed_network(config: Config) -> NetworkView | None:
    """Return the routes and the transfer rate that the running node has observed; None if it is not running."""
    with contextlib.suppress(OperatorError):
        return NodeApi(config.state).status().network
    return None


@dataclass(frozen=True, slots=True)
class _Links:
    """The cluster's links. ``bytes_per_s`` is None unless the node has measured it."""

    bytes_per_s: float | None
    sites: int
    owners: int

    @classmethod
    def observe(cls, config: Config, network: NetworkView | None) -> "_Links":
        bytes_per_s, routes = (None, []) if network is None else (network.bytes_per_s, list(network.routes.values()))
        sites = len(routes) + 1 if routes else len(config.cluster.members)
        outbound_only = sum(route.is_indirect for route in routes)
        outbound_only += any(route.kind == "relayed" for route in routes)  # then so is this node
        return cls(bytes_per_s, sites, sites - outbound_only)

    @property
    def text(self) -> str:
        rate = format_rate(self.bytes_per_s or SLOWEST_LINK_BYTES_PER_S)
        return f"at the measured {rate}" if self.bytes_per_s else f"if a link has only {rate}"

    def transfer_s(self, study: Study, model_bytes: int, exact_bytes: int) -> float:
        size = bottleneck_bytes(study, model_bytes, self.sites, self.owners, exact_bytes)
        return size / (self.bytes_per_s or SLOWEST_LINK_BYTES_PER_S)


def compression_hints(
    config: Config, study: Study, model_bytes: int, network: NetworkView | None, exact_bytes: int = 0
) -> Iterator[str]:
    """Yield a suggestion to compress an exact sum, if that would shorten its transfers enough."""
    is_exact_sum = study.privacy.exchange == "sum" and study.delivery.compression == "float32"
    if not is_exact_sum or study.kind.sums_histograms or study.is_evaluation_only:
        return
    links = _Links.observe(config, network)
    half, quarter = (replace(study, delivery=Delivery(compression=each)) for each in _WIDTHS)
    exact_s, half_s, quarter_s = (links.transfer_s(each, model_bytes, exact_bytes) for each in (study, half, quarter))
    if exact_s - half_s < max(MIN_SAVING_S, exact_s / 5):
        return
    text = (
        f"Note: {links.text}, a round transfers for {format_duration(exact_s)}. With "
        f'delivery.compression = "float16" it would be {format_duration(half_s)}'
    )
    trainers = (len(study.privacy.sites or ()) or links.sites) - len(study.validation_sites)
    if not find_width_error(quarter, trainers):
        text += f', and with "int8", which can cost accuracy, {format_duration(quarter_s)}'
    yield textwrap.fill(text, 79, subsequent_indent="  ")


def capacity_warnings(
    config: Config, study: Study, model_bytes: int, network: NetworkView | None, exact_bytes: int = 0
) -> Iterator[str]:
    """Yield warnings about a model of this size. Raises OperatorError if this node can't train it at all.

    ``exact_bytes`` of it can't be compressed.
    """
    size, global_bytes = format_size(model_bytes), global_model_bytes(study, model_bytes)
    if config.max_model_bytes is not None and global_bytes > config.max_model_bytes:
        problem = f"the global model of {format_size(global_bytes)} exceeds envelopes.max_message_mib"
        raise OperatorError(f"{problem}: raise or remove that key")
    directory = next(each for each in (config.state, *config.state.parents) if os.path.exists(each))
    free, needed = shutil.disk_usage(directory).free, global_bytes + round_disk_bytes(study, model_bytes)
    disk = f"the disk of {directory} has {format_size(free)} free"
    if free < needed:
        raise OperatorError(f"a round with a model of {size} needs {format_size(needed)}, and {disk}: free some space")
    retained = config.models.keep + config.models.hourly + config.models.daily
    needed += min(retained, retained if study.rounds.last is None else study.rounds.last) * global_bytes
    if free < needed:
        yield format_warning(
            f"the retained models can grow to {format_size(needed)}, and {disk}; "
            "free some space, or lower models.keep, models.hourly and models.daily"
        )
    links = _Links.observe(config, network)
    transfer_s = links.transfer_s(study, model_bytes, exact_bytes)
    includes = ""
    if study.privacy.exchange == "sum" and study.delivery.compression != "float32":
        # The download is then the longer part, and a site that can't finish it within a round never returns.
        transfer_s += global_bytes / (links.bytes_per_s or SLOWEST_LINK_BYTES_PER_S)
        includes = " if a site must download the model first"
    if transfer_s > study.rounds.deadline_s and not study.is_evaluation_only:
        yield format_warning(
            f"{links.text}, a round with a model of {size} transfers for {format_duration(transfer_s)}{includes}, "
            f"which exceeds rounds.deadline_s = {study.rounds.deadline_s:g}; "
            f"set it to {suggested_deadline_s(transfer_s)} plus the time of a round's training"
        )
