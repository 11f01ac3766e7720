"""Compares the size of a study's model with this node's size limit, its disk, and the study's deadline."""

import contextlib
import os
import shutil
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.sizes import format_rate, format_size
from appliance.common.wrapping import format_warning
from appliance.config.config import Config
from appliance.node.status.formatting import format_duration
from appliance.protocol.capacity import (
    SLOWEST_LINK_BYTES_PER_S,
    bottleneck_bytes,
    compressed_bytes,
    global_model_bytes,
    round_disk_bytes,
    suggested_deadline_s,
)
from appliance.protocol.settings import Delivery
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_compression_error
from appliance.sdk.client import NodeApi
from appliance.sdk.views.status import NetworkView

MIN_SAVING_S = 15.0
"""Compression is suggested if 16 bits save this much time in each round, and a fifth of the transfer time."""


def observed_network(config: Config) -> NetworkView | None:
    """Return the routes and the transfer rate that the running node has observed; None if it is not running."""
    with contextlib.suppress(OperatorError):
        return NodeApi(config.state).active_status().network
    return None


@dataclass(frozen=True, slots=True)
class _Links:
    """The cluster's links.

    Attributes:
        bytes_per_s: the transfer rate; None unless the node has measured it.
        sites: the number of sites.
        owners: the number of sites that accept connections, and so can own a shard of the masked sum.
    """

    bytes_per_s: float | None
    sites: int
    owners: int

    @classmethod
    def observe(cls, config: Config, network: NetworkView | None) -> "_Links":
        bytes_per_s = None
        routes = []
        if network is not None:
            bytes_per_s = network.bytes_per_s
            routes = list(network.routes.values())

        if routes:
            sites = len(routes) + 1  # the peers and this node
        else:
            sites = len(config.cluster.members)
        outbound_only = len([route for route in routes if route.is_indirect])
        if any(route.kind == "relayed" for route in routes):  # then this node is outbound-only too
            outbound_only += 1
        return cls(bytes_per_s=bytes_per_s, sites=sites, owners=sites - outbound_only)

    @property
    def assumed_bytes_per_s(self) -> float:
        return self.bytes_per_s or SLOWEST_LINK_BYTES_PER_S

    @property
    def rate_phrase(self) -> str:
        rate = format_rate(self.assumed_bytes_per_s)
        if self.bytes_per_s:
            return f"at the measured {rate}"
        return f"if a link has only {rate}"

    def transfer_s(self, study: Study, model_bytes: int, exact_bytes: int, histogram_bytes: int = 0) -> float:
        """Return the seconds for which the busiest link transfers in one round."""
        if histogram_bytes:
            sent_bytes = compressed_bytes(study, histogram_bytes)
        else:
            sent_bytes = compressed_bytes(study, model_bytes, exact_bytes)
        size = bottleneck_bytes(
            study, model_bytes=model_bytes, sent_bytes=sent_bytes, sites=self.sites, max_owners=self.owners
        )
        return size / self.assumed_bytes_per_s


def compression_hints(
    config: Config, study: Study, model_bytes: int, network: NetworkView | None, exact_bytes: int = 0
) -> Iterator[str]:
    """Yield a suggestion to compress an exact sum, if that would shorten its transfers enough."""
    is_exact_sum = study.privacy.exchange == "sum" and study.delivery.compression == "float32"
    if not is_exact_sum:
        return
    if study.kind.sums_histograms or study.is_evaluation_only:
        return

    links = _Links.observe(config, network)
    float16_study = replace(study, delivery=Delivery(compression="float16"))
    int8_study = replace(study, delivery=Delivery(compression="int8"))
    exact_s = links.transfer_s(study, model_bytes, exact_bytes)
    float16_s = links.transfer_s(float16_study, model_bytes, exact_bytes)
    int8_s = links.transfer_s(int8_study, model_bytes, exact_bytes)

    saving_s = exact_s - float16_s
    if saving_s < max(MIN_SAVING_S, exact_s / 5):
        return

    text = (
        f"Note: {links.rate_phrase}, a round transfers for {format_duration(exact_s)}. With "
        f'delivery.compression = "float16" it would be {format_duration(float16_s)}'
    )
    sites = len(study.privacy.sites) if study.privacy.sites else links.sites
    trainers = sites - len(study.validation_sites)
    if not find_compression_error(int8_study, trainers):
        text += f', and with "int8", which can cost accuracy, {format_duration(int8_s)}'
    yield textwrap.fill(text, width=79, subsequent_indent="  ")


def capacity_warnings(
    config: Config,
    study: Study,
    model_bytes: int,
    network: NetworkView | None,
    *,
    exact_bytes: int = 0,
    histogram_bytes: int = 0,
) -> Iterator[str]:
    """Yield warnings about a model of this size. Raises OperatorError if this node can't train it at all.

    ``exact_bytes`` is the part of the model that can't be compressed. ``histogram_bytes`` is the size of an
    update of trees.
    """
    size = format_size(model_bytes)
    global_bytes = global_model_bytes(study, model_bytes)
    if config.max_model_bytes is not None and global_bytes > config.max_model_bytes:
        problem = f"the global model of {format_size(global_bytes)} exceeds envelopes.max_message_mib"
        raise OperatorError(f"{problem}: raise or remove that key")

    # The state directory may not exist yet.
    directory = next(path for path in (config.state, *config.state.parents) if os.path.exists(path))
    free = shutil.disk_usage(directory).free
    needed = global_bytes + round_disk_bytes(study, model_bytes)
    disk = f"the disk of {directory} has {format_size(free)} free"
    if free < needed:
        raise OperatorError(f"a round with a model of {size} needs {format_size(needed)}, and {disk}: free some space")

    retained = config.models.keep + config.models.hourly + config.models.daily
    if study.rounds.last is not None:
        retained = min(retained, study.rounds.last)
    needed += retained * global_bytes
    if free < needed:
        yield format_warning(
            f"the retained models can grow to {format_size(needed)}, and {disk}; "
            "free some space, or lower models.keep, models.hourly and models.daily"
        )

    links = _Links.observe(config, network)
    transfer_s = links.transfer_s(study, model_bytes, exact_bytes, histogram_bytes)
    download_note = ""
    if study.privacy.exchange == "sum" and study.delivery.compression != "float32":
        # The download is then the longer part, and a site that can't finish it within a round never returns.
        transfer_s += global_bytes / links.assumed_bytes_per_s
        download_note = " if a site must download the model first"
    if transfer_s > study.rounds.deadline_s and not study.is_evaluation_only:
        content = f"histograms of {format_size(histogram_bytes)}" if histogram_bytes else f"a model of {size}"
        yield format_warning(
            f"{links.rate_phrase}, a round with {content} transfers for "
            f"{format_duration(transfer_s)}{download_note}, "
            f"which exceeds rounds.deadline_s = {study.rounds.deadline_s:g}; "
            f"set it to {suggested_deadline_s(transfer_s)} plus the time of a round's training"
        )
