"""Compares the size of a study's model with this node's size limit, its disk, and the study's deadline."""

import contextlib
import os
import shutil
from collections.abc import Iterator

from appliance.cli.disclosure import format_warning
from appliance.common.capacity import SLOWEST_LINK_BYTES_PER_S, bottleneck_bytes, suggested_deadline_s
from appliance.common.errors import OperatorError
from appliance.common.sizes import MODELS_PER_ROUND, format_rate, format_size
from appliance.common.study import Study
from appliance.config.config import Config
from appliance.operator.client import NodeApi
from appliance.operator.formatting import format_duration


def measured_rate(config: Config) -> float | None:
    """Return the transfer rate that the running node has measured, in bytes per second; None if there is none."""
    with contextlib.suppress(OperatorError):
        return NodeApi(config.state).status().network.bytes_per_s
    return None


def capacity_warnings(config: Config, study: Study, model_bytes: int, bytes_per_s: float | None) -> Iterator[str]:
    """Yield warnings about a model of this size. Raises OperatorError if this node can't train it at all."""
    size = format_size(model_bytes)
    if config.max_model_bytes is not None and model_bytes > config.max_model_bytes:
        raise OperatorError(f"the model of {size} exceeds envelopes.max_message_mib: raise or remove that key")
    directory = next(each for each in (config.state, *config.state.parents) if os.path.exists(each))
    free, needed = shutil.disk_usage(directory).free, (1 + MODELS_PER_ROUND) * model_bytes
    disk = f"the disk of {directory} has {format_size(free)} free"
    if free < needed:
        raise OperatorError(f"a round with a model of {size} needs {format_size(needed)}, and {disk}: free some space")
    retained = config.models.keep + config.models.hourly + config.models.daily
    needed += min(retained, retained if study.rounds.last is None else study.rounds.last) * model_bytes
    if free < needed:
        yield format_warning(
            f"the retained models can grow to {format_size(needed)}, and {disk}; "
            "free some space, or lower models.keep, models.hourly and models.daily"
        )
    rate = bytes_per_s or SLOWEST_LINK_BYTES_PER_S
    transfer_s = bottleneck_bytes(study, model_bytes, len(config.cluster.members)) / rate
    if transfer_s > study.rounds.deadline_s and not study.is_evaluation_only:
        links = f"at the measured {format_rate(rate)}" if bytes_per_s else f"if a link has only {format_rate(rate)}"
        yield format_warning(
            f"{links}, a round with a model of {size} transfers for {format_duration(transfer_s)}, which "
            f"exceeds rounds.deadline_s = {study.rounds.deadline_s:g}; set it to {suggested_deadline_s(transfer_s)} "
            "plus the time of a round's training"
        )
