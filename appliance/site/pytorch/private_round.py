"""One charged attempt at a round of a private study: what ``train_private`` may do, and what may be submitted."""

import contextlib
import functools
import hashlib
from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar, NoReturn

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from appliance.common.errors import OperatorError
from appliance.dp_sgd.epoch import EpochPlan
from appliance.site.channel_messages import Grant
from appliance.site.pytorch.notices import Notices, format_names
from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.pytorch.tensor_checksums import plain_tensors


class PrivateRound:
    """Allows one call of ``train_private`` in each epoch. Methods raise OperatorError.

    Any error voids the round, also if the script catches it.

    Attributes:
        current: the round whose epoch the script's loop is in; None outside the loop's body.
        named_modules: the modules that the functions of the latest call name.
    """

    current: ClassVar["PrivateRound | None"] = None

    def __init__(
        self,
        module: ScriptModule,
        keep: Sequence[object],
        charge: Callable[[], Grant],
        notices: Notices,
        *,
        epochs: int,
        batch_size: int,
    ) -> None:
        """The model must be the round's global model. ``charge`` is called at most once."""
        self.notices = notices
        self.named_modules: list[nn.Module] = []
        self._charge = charge
        self._epochs = epochs
        self._module = module
        self._keep = keep
        self._optimizers = [each for each in keep if isinstance(each, Optimizer)]
        self._batch_size = batch_size
        self._expected = self._digest_tensors()
        self._calls = 0
        self._is_in_call = False
        self._problem = ""

    @functools.cached_property
    def grant(self) -> Grant:
        """The first use charges the ledger, so a script that is refused before its first step spends nothing."""
        return self._charge()

    @property
    def plan(self) -> EpochPlan:
        """What the grant allows for one call."""
        grant = self.grant
        return EpochPlan(steps=grant.steps // self._epochs, rate=grant.rate, rows=grant.rows, noise=grant.noise)

    @contextlib.contextmanager
    def epoch(self) -> Iterator[None]:
        """Let the block call ``train_private``, and verify that it has trained in no other way."""
        self._calls = 0
        with contextlib.ExitStack() as hooks:
            for optimizer in self._optimizers:
                hooks.enter_context(optimizer.register_step_pre_hook(self._on_step))
                hooks.enter_context(optimizer.register_load_state_dict_pre_hook(self._on_load))
            PrivateRound.current = self
            try:
                yield
            finally:
                PrivateRound.current = None

        if self._is_in_call:
            self._void("the loop has continued while train_private still ran; call it in the loop's own thread")
        self.require_intact()
        if not self._calls:
            self._void("the loop's body has not called train_private; in a private study, call it once in each epoch")

    @contextlib.contextmanager
    def call(self) -> Iterator[None]:
        """Count the block as the epoch's call, and accept its changes to the model."""
        self._calls += 1
        if self._calls > 1:
            self._void("the loop's body calls train_private twice, and the budget covers one call in each epoch")
        self.require_intact()

        self._is_in_call = True
        try:
            yield
        except BaseException as error:
            self._problem = self._problem or f"train_private has failed with {type(error).__name__}: {error}"
            raise
        finally:
            self._is_in_call = False
        self._expected = self._digest_tensors()

    def check_arguments(self, model: nn.Module, optimizer: Optimizer, scheduler: object, batch_size: int) -> None:
        if model is not self._module.root:
            raise OperatorError("train_private has got another model than federate", remedy="pass the same one to both")
        if not any(optimizer is kept for kept in self._optimizers):
            raise OperatorError(
                "the optimizer of train_private is not in keep", remedy="pass keep=[optimizer] to federate"
            )
        if scheduler is not None and not any(scheduler is kept for kept in self._keep):
            raise OperatorError(
                "the scheduler of train_private is not in keep", remedy="pass keep=[optimizer, scheduler] to federate"
            )
        if batch_size != self._batch_size:
            raise OperatorError(
                f"train_private has batch_size={batch_size}, and the study's budget is planned for {self._batch_size}",
                remedy=f"set training.batch_size = {batch_size} in the study, or give --batch-size {batch_size} to "
                "study new or simulate. The number must not depend on the data",
            )

    def require_intact(self) -> None:
        """Verify that the model is what the latest call has left, or the global model before the first call."""
        if self._problem:
            raise OperatorError(f"the round sends nothing: {self._problem}")

        present = self._digest_tensors()
        names = sorted(present.keys() | self._expected.keys())
        if changed := [name for name in names if present.get(name) != self._expected.get(name)]:
            self._void(
                f"the script has changed {format_names(changed)} outside train_private, so the round sends nothing; "
                "in a private study, only that call may change the model's tensors, and none may be frozen or unfrozen"
            )

    def _on_step(self, *_: object) -> None:
        if not self._is_in_call:
            self._void("the optimizer steps outside train_private, with gradients that have no noise; remove that step")

    def _on_load(self, *_: object) -> None:
        self._void("the loop's body loads a state into the optimizer; remove that, since federate restores it itself")

    def _void(self, problem: str) -> NoReturn:
        self._problem = self._problem or problem
        raise OperatorError(problem)

    def _digest_tensors(self) -> dict[str, tuple[object, ...]]:
        buffers = dict(self._module.root.named_buffers())  # the state dict omits those that are not persistent
        tensors = buffers | self._module.tensors()
        return {name: _digest(tensor) for name, tensor in tensors.items()}


def _digest(tensor: Tensor) -> tuple[object, ...]:
    """Return a value that differs if any bit does. A copy would double the memory of a large frozen model."""
    hasher = hashlib.sha256()
    dense = tensor if tensor.layout is torch.strided else tensor.to_dense()
    for values in plain_tensors(dense):
        elements = values.cpu().contiguous().reshape(-1)
        hasher.update(elements.view(torch.uint8).numpy().data)
    return tensor.shape, tensor.dtype, tensor.requires_grad, hasher.digest()
