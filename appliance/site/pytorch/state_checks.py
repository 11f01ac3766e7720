"""Verifies that the global model has all that training changes in a script's module, except what ``local`` names."""

import contextlib
import json
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.site.pytorch.averaged_masks import MaskCheck
from appliance.site.pytorch.buffer_snapshot import BufferSnapshot
from appliance.site.pytorch.extra_state import ExtraState
from appliance.site.pytorch.learned_buffers import LearnedBufferCheck, LocalBuffers
from appliance.site.pytorch.script_module import UNSHARED_STATE, ScriptModule
from appliance.site.pytorch.tensor_checksums import Checksum, compute_checksum
from appliance.site.work import Work

CHANGED_TENSORS = "changed-tensors"
"""The kind of the error for a tensor that appears, vanishes or changes its shape during the loop."""


class StateChecks:
    """Methods raise OperatorError.

    Attributes:
        kept: the objects to keep, by name.
        has_undone_writes: whether the latest evaluation has written to exchanged buffers.
    """

    def __init__(self, module: ScriptModule) -> None:
        self._module = module
        tensors = module.tensors()
        self._shapes = {name: tensor.shape for name, tensor in tensors.items() if name not in module.frozen}
        self._frozen_before: dict[str, Checksum] = {}
        self.has_undone_writes = False
        self._undone: list[str] = []
        floating = [name for name in module.statistics if tensors[name].is_floating_point()]
        self._built_buffers = {name: compute_checksum(tensors[name]) for name in floating}

        self._masks = MaskCheck(module)
        self._extra_state = ExtraState(module)
        self._learned_buffers = LearnedBufferCheck(module)
        self.kept = {
            "masks": self._masks,
            "extra state": self._extra_state,
            "buffers": LocalBuffers(module),
            "learned": self._learned_buffers,
        }

    @property
    def has_verdict_to_keep(self) -> bool:
        """Whether a check has failed that a new process could not repeat."""
        return bool(self._learned_buffers.learned)

    def before_training(self) -> None:
        tensors = self._module.tensors()  # on a CPU, bitsandbytes thereby undoes its packing for inference
        self._require_same_tensors(tensors)
        self._frozen_before = self._sum_frozen(tensors)
        self._masks.before_training()
        self._extra_state.before_training()
        self._learned_buffers.before_training()

    def after_training(self) -> None:
        tensors = self._module.tensors()
        self._require_same_tensors(tensors)
        self._require_frozen_unchanged(tensors)
        self._require_finite_ranges()
        self._masks.after_training()
        self._extra_state.after_training()
        self._learned_buffers.after_training()

    def require_undone_buffers_trained(self) -> None:
        """After a round with steps, fail for a buffer that only ``evaluate`` sets, and that an export would lack."""
        tensors = self._module.tensors()
        for name in self._undone:
            if compute_checksum(tensors[name]) == self._built_buffers.get(name):
                raise OperatorError(
                    f"only evaluate sets the buffer {name}, and sites don't share what evaluate writes, so the global "
                    "model and an export would lack its values",
                    kind=UNSHARED_STATE,
                    remedy="set it at the end of the loop's body to share it, or keep it at each site with "
                    f'local=["{name}"]',
                )

    @contextlib.contextmanager
    def evaluating(self, work: Work | None) -> Iterator[None]:
        """Check a work's global model, and the block that evaluates it. Only rank 0 has a work."""
        if work is not None and self._masks.has_masks:
            self._masks.require_whole_numbers(work.weights)
        with self.undoing_writes(), self._learned_buffers.evaluating():
            yield

    @contextlib.contextmanager
    def undoing_writes(self) -> Iterator[None]:
        """Restore the exchanged buffers after a block that evaluates the model."""
        snapshot = BufferSnapshot(self._module)
        yield
        written = snapshot.find_written()
        self.has_undone_writes = bool(written)
        self._undone = written
        if written:
            self._require_same_tensors(self._module.tensors())
            snapshot.restore(written)

    def _require_same_tensors(self, tensors: dict[str, Tensor]) -> None:
        for name in self._module.state_dict():
            if name not in self._shapes and name not in self._module.frozen:
                raise OperatorError(
                    f"the script has added the tensor {name} during the loop, but a study's tensors are fixed",
                    kind=CHANGED_TENSORS,
                    remedy="create it before the loop: for pruning with prune.identity, and for a layer that builds "
                    "itself with one forward pass. Register a cache with persistent=False",
                )

        for name, shape in self._shapes.items():
            if name not in tensors:
                raise OperatorError(
                    f"the script has removed the tensor {name} during the loop, but a study's tensors are fixed",
                    kind=CHANGED_TENSORS,
                    remedy="remove it after the loop",
                )
            if tensors[name].shape != shape:
                raise OperatorError(
                    f"the tensor {name} had the shape {list(shape)} when the loop began, and now has "
                    f"{list(tensors[name].shape)}, but a study's tensors are fixed",
                    kind=CHANGED_TENSORS,
                    remedy="if the first input sets its shape, run one forward pass before the loop, on made-up "
                    "inputs, because all members get the initial model. Register a cache with persistent=False",
                )

    def _sum_frozen(self, tensors: dict[str, Tensor]) -> dict[str, Checksum]:
        """Leave out what a quantized layer adds to the state dict. On a CPU, bitsandbytes rounds its scales again."""
        registered = {id(tensor) for tensor in [*self._module.root.parameters(), *self._module.root.buffers()]}
        sums = {}
        for name in self._module.frozen:
            if id(tensors.get(name)) in registered:
                sums[name] = compute_checksum(tensors[name])
        return sums

    def _require_frozen_unchanged(self, tensors: dict[str, Tensor]) -> None:
        sums = self._sum_frozen(tensors)
        changed = [name for name, each in sums.items() if each.has_other_values(self._frozen_before.get(name, each))]
        if not changed:
            return

        name = changed[0]
        if not isinstance(tensors[name], nn.Parameter):
            raise OperatorError(
                f"training has changed the buffer {name}, which sites don't exchange because it began with values "
                "that are not finite, or that float32 can't hold",
                kind=UNSHARED_STATE,
                remedy=f'begin with finite real numbers to share it, or keep it at each site with local=["{name}"]',
            )

        remedy = f'make it a buffer to share it, or keep it at each site with local=["{name}"]'
        if tensors[name].is_floating_point():
            layers = dict.fromkeys(each.partition(".")[0] for each in changed)
            remedy = f"pass shared={json.dumps(list(layers))}, and the sites average it like a trained parameter"
        raise OperatorError(
            f"training has changed {name}, which sites don't exchange because it was frozen when the loop began",
            kind=UNSHARED_STATE,
            remedy=remedy,
        )

    def _require_finite_ranges(self) -> None:
        """A range is sent if it is empty or complete. NaN is left to the check of diverged training."""
        if not self._module.ranges:
            return

        state = self._module.state_dict()
        for minimum, maximum in self._module.ranges:
            if torch.isposinf(state[minimum]).any() or torch.isneginf(state[maximum]).any():
                raise OperatorError(
                    f"training has set only a part of the range from {minimum} to {maximum}, and sites can't average "
                    "the infinities that remain",
                    kind=UNSHARED_STATE,
                    remedy="begin with finite numbers to share it, or keep it at each site with "
                    f'local=["{minimum}", "{maximum}"]',
                )
