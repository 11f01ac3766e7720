"""The processes of one site under ``torch.distributed``. Without a process group, there is only rank 0."""

from datetime import timedelta
from typing import Any, TypeVar

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

_TIMEOUT = timedelta(days=365)
"""The next round may be days away, and the default group's collectives time out within minutes."""

T = TypeVar("T")


class Ranks:
    """Collectives on a separate group. All ranks must create this object, and call its methods, in the same order."""

    def __init__(self) -> None:
        self.rank = 0
        self.size = 1
        self._group: Any = None
        if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
            self.rank = dist.get_rank()
            self.size = dist.get_world_size()
            self._group = dist.new_group(backend="gloo", timeout=_TIMEOUT)

    def broadcast(self, value: T | None, kind: type[T], source: int = 0) -> T | None:
        """Return the value of the rank ``source``. It is sent as JSON, because ``broadcast_object_list`` pickles."""
        if self._group is None:
            return value

        content = torch.tensor(list(msgspec.json.encode(value)), dtype=torch.uint8)
        length = torch.tensor(len(content))
        dist.broadcast(length, source, self._group)
        content.resize_(int(length))
        dist.broadcast(content, source, self._group)

        decoded = msgspec.json.decode(content.numpy().tobytes())
        return None if decoded is None else msgspec.convert(decoded, kind)

    def broadcast_tensor(self, tensor: Tensor) -> None:
        """Overwrite a tensor with that of rank 0."""
        if self._group is None:
            return

        staged = tensor.detach().cpu().contiguous()
        dist.broadcast(staged.reshape(-1).view(torch.uint8), 0, self._group)  # Gloo lacks some dtypes
        tensor.detach().copy_(staged)

    def intersect(self, numbers: set[int]) -> set[int]:
        """Return the numbers that all ranks have."""
        common = set(numbers)
        for source in range(self.size):
            common &= self.broadcast(numbers, set[int], source) or set()
        return common

    def all(self, is_true: bool) -> bool:
        """Return whether a condition holds on every rank."""
        return bool(self.intersect({1} if is_true else set()))

    def barrier(self) -> None:
        if self._group is not None:
            dist.barrier(self._group)
