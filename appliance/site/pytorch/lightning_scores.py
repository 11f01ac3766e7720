"""Joins the scores and targets that a Lightning module's ``validation_step`` returns for each batch."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.site.score_arrays import SCORE_NAMES

Batch = dict[str, Any]


def read_batch(outputs: Any) -> Batch:
    """Return the arrays among a step's outputs, on the CPU. Raises OperatorError."""
    if not isinstance(outputs, Mapping) or "targets" not in outputs:
        raise OperatorError('with scores=True, validation_step must return {"logits": logits, "targets": targets}')

    batch = {}
    for name in SCORE_NAMES:
        if name not in outputs:
            continue
        rows = outputs[name]
        if isinstance(rows, Tensor):
            shape = rows.shape or (1,)  # ``squeeze`` leaves no dimension of a batch of one
            rows = rows.detach().cpu().reshape(shape)
        batch[name] = rows
    return batch


def join_batches(batches: Sequence[Batch], trainer: Any) -> Batch:
    """Return the rows of all batches and processes. Raises OperatorError."""
    joined: Batch = {}
    for name in batches[0] if batches else ():
        parts = [batch[name] for batch in batches]
        if isinstance(parts[0], Tensor):
            joined[name] = _concatenate(name, parts)
        else:
            joined[name] = [row for part in parts for row in part]

    sampler = getattr(trainer.val_dataloaders, "sampler", None)
    if trainer.world_size == 1 or not isinstance(sampler, torch.utils.data.DistributedSampler):
        return joined

    for name, rows in joined.items():
        if not isinstance(rows, Tensor):
            raise OperatorError(f"with several processes, validation_step must return {name} as a tensor")
        by_rank = trainer.strategy.all_gather(rows.to(trainer.strategy.root_device))
        # The sampler deals the samples to the ranks in turn, and repeats some to fill the last turn.
        joined[name] = by_rank.transpose(0, 1).flatten(0, 1)[: len(trainer.val_dataloaders.dataset)]
    return joined


def _concatenate(name: str, parts: list[Tensor]) -> Tensor:
    shapes = {tuple(part.shape[1:]) for part in parts}
    if len(shapes) > 1:
        raise OperatorError(f"validation_step returns {name} in several shapes", remedy="give one row for each sample")
    return torch.cat(parts)
