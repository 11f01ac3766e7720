"""Compares the size of a study's model with this node's size limit, its disk, and the study's deadline."""

import contextlib
import os
import shutil
from collections.abc import Iterator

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
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.status import NetworkView


def observed_network(config: Config) -> NetworkView | None:
    """Return the routes and the transfer rate that the running node has observed; None if it is not running."""
    with contextlib.suppress(OperatorError):
        return NodeApi(config.state).status().network
    return None


def capacity_warnings(config: Config, study: Study, model_bytes: int, network: NetworkView | None) -> Iterator[str]:
    """Yield warnings about a model of this size. Raises OperatorError if this node can't train it at all."""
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
    bytes_per_s, routes = (None, []) if network is None else (network.bytes_per_s, list(network.routes.values()))
    rate, sites = bytes_per_s or SLOWEST_LINK_BYTES_PER_S, len(routes) + 1 if routes else len(config.cluster.members)
    outbound_only = sum(route.is_indirect for route in routes)
    outbound_only += any(route.kind == "relayed" for route in routes)  # then so is this node
    transfer_s = bottleneck_bytes(study, model_bytes, sites, sites - outbound_only) / rate
    if transfer_s > study.rounds.deadline_s and not study.is_evaluation_only:
        links = f"at the measured {format_rate(rate)}" if bytes_per_s else f"if a link has only {format_rate(rate)}"
        yield format_warning(
            f"{links}, a round with a model of {size} transfers for {format_duration(transfer_s)}, which "
            f"exceeds rounds.deadline_s = {study.rounds.deadline_s:g}; set it to {suggested_deadline_s(transfer_s)} "
            "plus the time of a round's training"
        )
