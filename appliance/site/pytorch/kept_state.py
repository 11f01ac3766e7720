"""The state that ``federate`` keeps at a site between rounds: the objects of ``keep``, and the random generators."""

import contextlib
import random
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import Parameter
from torch.optim import Optimizer

from appliance.common.errors import OperatorError
from appliance.site.own_model import PERSONAL_STATE_PREFIX
from appliance.site.pytorch.built_state import state_of
from appliance.site.pytorch.lr_schedulers import unwrap
from appliance.site.pytorch.revision import Revision, key_of
from appliance.site.pytorch.state_encoding import decode_state, encode_state
from appliance.site.work_orders import AmendmentStart
from appliance.site.wrapped_tensors import is_wrapper
from appliance.system.checksummed import Absent, read_checksummed, write_checksummed
from appliance.system.files import prepare_directory, remove, write_atomically
from appliance.system.own_files import find_own_files

_MAGIC = b"p2pfl-node kept state 1\n"
_FILE_PREFIX = "round-"
_REVISION_PATTERN = "(-[0-9a-f]+)?"
_ROLLBACK_PREFIX = "rollback-"
NAMED_KEY = "named"
"""The named objects' states are stored among those of the generators. A state that release 0.7 stored has none."""


class KeptObjects:
    """Objects with a state dict, dictionaries and ``torch.Generator``s. None stands for an unused object."""

    def __init__(self, objects: Iterable[Any], named: Mapping[str, Any] | None = None) -> None:
        """``named`` has the loop's own objects. Raises OperatorError if an object's state can't be stored."""
        if not isinstance(objects, list | tuple):
            raise OperatorError("keep must be a list, such as keep=[optimizer, scheduler]")
        self.objects = list(objects)
        self.named = named or {}

        for index, each in enumerate(self.objects):
            has_state_dict = hasattr(each, "state_dict") and hasattr(each, "load_state_dict")
            if not has_state_dict and not isinstance(each, dict | torch.Generator | None):
                raise OperatorError(
                    f"keep[{index}] is a {type(each).__name__}, which lacks state_dict or load_state_dict; list the "
                    "module or the dictionary that holds its state"
                )
        encode_state([state_of(each) for each in self.objects])

    def extended(self, named: Mapping[str, Any]) -> "KeptObjects":
        """Return these objects together with further named ones."""
        return KeptObjects(self.objects, {**self.named, **named})

    @property
    def is_empty(self) -> bool:
        return all(each is None for each in self.objects)

    def encode(self) -> list[bytes | memoryview]:
        """Return the parts of the objects' states, followed by that of the global generators."""
        states = [state_of(each) for each in self.objects]
        named = {name: state_of(each) for name, each in self.named.items()}
        return encode_state([*states, {**random_state(), NAMED_KEY: named}])

    @contextlib.contextmanager
    def unchanged(self) -> Iterator[None]:
        """Undo the block's changes to the objects. It copies their state, so call it before optimizers have any."""
        before = b"".join(self.encode())
        yield
        if b"".join(self.encode()) != before:
            self.load(self.decode(memoryview(before)))

    def decode(self, content: memoryview) -> Any:
        """Return the states for ``load``. Optimizers first release those that it replaces, which are large."""
        for each in self.objects:
            optimizer = unwrap(each)
            if isinstance(optimizer, Optimizer) and type(optimizer).load_state_dict is Optimizer.load_state_dict:
                optimizer.state.clear()
        return decode_state(content)

    def load(self, states: list[Any]) -> None:
        """Reverse ``encode``, given the decoded states."""
        *object_states, own_state = states
        if len(object_states) != len(self.objects):
            raise ValueError(f"it has {len(object_states)} objects, and keep has {len(self.objects)}")

        for each, state in zip(self.objects, object_states, strict=True):
            load_state(each, state)
        for name, state in own_state.get(NAMED_KEY, {}).items():
            load_state(self.named[name], state)
        set_random_state(own_state)


def load_state(kept: Any, state: Any) -> None:
    if isinstance(kept, torch.Generator):
        kept.set_state(state)
    elif isinstance(kept, dict):
        _load_dictionary(kept, state, loaded=set())
    elif kept is not None:
        kept.load_state_dict(state)
        _return_to_devices(kept, state)


def _return_to_devices(optimizer: Any, state: Any) -> None:
    """Undo an optimizer's move of its state to the CPU, where its parameters are until the loop moves the model."""
    is_optimizer = hasattr(optimizer, "param_groups") and isinstance(getattr(optimizer, "state", None), Mapping)
    if not is_optimizer or not isinstance(state, dict) or not {"state", "param_groups"} <= state.keys():
        return

    for group, saved_group in zip(optimizer.param_groups, state["param_groups"], strict=False):
        for parameter, index in zip(group["params"], saved_group["params"], strict=False):
            if parameter.is_cpu and parameter in optimizer.state and index in state["state"]:
                optimizer.state[parameter] = _move_like(optimizer.state[parameter], state["state"][index])


def _move_like(loaded: Any, saved: Any) -> Any:
    if isinstance(loaded, torch.Tensor) and isinstance(saved, torch.Tensor):
        return loaded.to(saved.device) if loaded.is_cpu else loaded

    if isinstance(loaded, dict) and isinstance(saved, dict):
        for key in loaded.keys() & saved.keys():
            loaded[key] = _move_like(loaded[key], saved[key])
    elif isinstance(loaded, list) and isinstance(saved, list) and len(loaded) == len(saved):
        loaded[:] = map(_move_like, loaded, saved)
    return loaded


def _load_dictionary(target: dict[Any, Any], state: dict[Any, Any], loaded: set[int]) -> None:
    """``loaded`` has the IDs of the values that are restored in place. Entries that begin as one object may differ."""
    for key in target.keys() - state.keys():
        del target[key]

    for key, value in state.items():
        present = target.get(key)
        if key not in target and isinstance(value, dict) and getattr(target, "default_factory", None):
            present = target[key]  # only the factory knows the type of an inner dictionary

        target[key] = _load_value(present, value, loaded)


def _load_value(present: Any, value: Any, loaded: set[int]) -> Any:
    """Return ``present`` with the content of ``value`` if that is possible, because other objects may refer to it."""
    if id(present) in loaded:
        return value

    if isinstance(present, dict) and isinstance(value, dict):
        loaded.add(id(present))
        _load_dictionary(present, value, loaded)
        return present
    if isinstance(present, torch.Tensor) and isinstance(value, torch.Tensor):
        loaded.add(id(present))
        return _load_tensor(present, value)
    if _are_tensor_sequences(present, value):
        return type(value)(_load_item(old, new, loaded) for old, new in zip(present, value, strict=True))
    return value


def _load_item(present: torch.Tensor, value: torch.Tensor, loaded: set[int]) -> Any:
    """Overwrite only a tensor that an optimizer may train. Another item of a list may be a batch of the site's data."""
    if present.requires_grad and present.is_leaf:
        return _load_value(present, value, loaded)
    return value if present.is_cpu else value.to(present.device)


def _are_tensor_sequences(present: Any, value: Any) -> bool:
    if not isinstance(present, list | tuple) or not isinstance(value, list | tuple) or len(present) != len(value):
        return False
    return all(isinstance(item, torch.Tensor) for item in [*present, *value])


def _load_tensor(present: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
    # The loop has moved this tensor to a GPU. If it is a parameter, it must stay the one that its optimizer has.
    if present.is_cpu and not value.is_cpu and not present.requires_grad and not isinstance(present, Parameter):
        return value

    value = value.to(present.device)
    present.data = value
    if is_wrapper(present) and type(present) is type(value):  # ``data`` leaves out a subclass's inner tensors
        vars(present).update(vars(value))
    return present


class KeptStateStore:
    """One process's states in one study, by the round after which each was saved. Methods raise OperatorError.

    Round 0 is the state before any training. Each revision writes its own files, so that a withdrawal finds the
    previous revision's state unchanged. The state on which the latest amendment began stays too, for a rollback.
    So does the amendment's copy of it, because a running script can't build its reset and added objects again.
    """

    def __init__(
        self,
        directory: Path,
        objects: KeptObjects,
        revision: Revision | None = None,
        amendments: Sequence[AmendmentStart] = (),
    ) -> None:
        self.directory = directory
        self._objects = objects
        self._revision = revision or Revision()
        self._amendments = amendments

    @property
    def personal_directory(self) -> Path:
        """The directory for the state of the personal epochs, which must not replace that after the rounds."""
        return self.directory / f"{PERSONAL_STATE_PREFIX}{self._revision.key}"

    def rounds(self) -> set[int]:
        """Return the saved rounds, without those that a withdrawal or a rollback has discarded."""
        rounds = {_round_of(path) for path in _find_states(self.directory) if not self._is_abandoned(path)}
        for amendment in self._find_new_rollbacks():
            rounds = {number for number in rounds if number <= amendment.after}
        return rounds

    def save(self, round_: int) -> None:
        prepare_directory(self.directory)
        write_checksummed(self._path(round_), _MAGIC, *self._objects.encode())

    def is_own(self, round_: int) -> bool:
        """Return whether this revision has saved a round's state."""
        return self._path(round_).exists()

    def read_other(self, round_: int) -> tuple[str, list[Any]]:
        """Return the key of another revision that has saved a round's state, and the decoded states."""
        paths = {_revision_of(path): path for path in self._paths(round_)}
        key = self._revision.previous
        if key not in paths:  # the later files are copies, made for revisions that may have been withdrawn
            key = min(paths, key=lambda key: paths[key].stat().st_mtime_ns, default="")
        return key, _read_states(paths.get(key, self._path(round_)), decode_state)

    def restore(self, round_: int) -> None:
        path = self._path(round_)
        states = _read_states(path, self._objects.decode)
        try:
            self._objects.load(states)
        except (KeyError, RuntimeError, TypeError, ValueError) as error:
            raise OperatorError(
                f"{path} does not fit the objects of keep ({error})", remedy="remove its directory"
            ) from error

    def follow_rollbacks(self) -> None:
        """Return to the state from before an amendment, once for each rollback. An empty file records that."""
        for amendment in self._find_new_rollbacks():
            for number in saved_rounds(self.directory):
                if number > amendment.after:
                    self.remove(number)
            prepare_directory(self.directory)
            write_atomically(self.directory / f"{_ROLLBACK_PREFIX}{amendment.rollback}", b"")

    def remove(self, round_: int) -> None:
        for path in self._paths(round_):
            remove(path)

    def remove_except(self, round_: int) -> None:
        """Remove the states of all other rounds, apart from those that a rollback of an amendment would need."""
        earlier = [number for number in self.rounds() if number <= round_]
        bases = set()
        for amendment in self._amendments:
            if amendment.can_be_undone:
                bases.add(max((number for number in earlier if number <= amendment.after), default=round_))

        for other in saved_rounds(self.directory) - bases - {round_}:
            self.remove(other)

    def remove_personal(self) -> None:
        for directory in self.directory.glob(f"{PERSONAL_STATE_PREFIX}*"):
            shutil.rmtree(directory, ignore_errors=True)

    def remove_all(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        with contextlib.suppress(OSError):  # it has the directories of other processes
            self.directory.parent.rmdir()

    def _is_abandoned(self, path: Path) -> bool:
        """Return whether another revision has trained a state's round, and has ended without committing it."""
        key = _revision_of(path)
        if key == self._revision.key:
            return False

        amendments = {key_of(amendment.study): amendment for amendment in self._amendments}
        last_round = None
        if key in amendments:
            last_round = amendments[key].until
        elif key:  # the history omits an amendment that has committed nothing
            last_round = 0
        elif self._revision.key in amendments:  # the first revision had ended when this one began
            last_round = amendments[self._revision.key].after
        return last_round is not None and _round_of(path) > last_round

    def _find_new_rollbacks(self) -> list[AmendmentStart]:
        records = find_own_files(self.directory, f"{_ROLLBACK_PREFIX}[0-9]+")
        followed = max((int(path.name.removeprefix(_ROLLBACK_PREFIX)) for path in records), default=0)
        return [amendment for amendment in self._amendments if amendment.rollback > followed]

    def _path(self, round_: int) -> Path:
        suffix = f"-{self._revision.key}" if self._revision.key else ""
        return self.directory / f"{_FILE_PREFIX}{round_}{suffix}"

    def _paths(self, round_: int) -> list[Path]:
        return find_own_files(self.directory, f"{_FILE_PREFIX}{round_}{_REVISION_PATTERN}")


def _round_of(path: Path) -> int:
    return int(path.name.split("-")[1])


def _revision_of(path: Path) -> str:
    _, _, key = path.name.removeprefix(_FILE_PREFIX).partition("-")
    return key


def _read_states(path: Path, decode: Callable[[memoryview], list[Any]]) -> list[Any]:
    states = read_checksummed(path, _MAGIC, decode, is_large=True)
    if states is None:
        raise OperatorError(f"{path} was removed")
    if isinstance(states, Absent):
        raise OperatorError(states.reason)
    return states


def _find_states(directory: Path) -> list[Path]:
    return find_own_files(directory, f"{_FILE_PREFIX}[0-9]+{_REVISION_PATTERN}")


def saved_rounds(directory: Path) -> set[int]:
    return {_round_of(path) for path in _find_states(directory)}


@contextlib.contextmanager
def forked_random_state(*, has_cuda: bool = True) -> Iterator[None]:
    """Undo the block's draws from the global generators."""
    state = random_state(has_cuda=has_cuda)
    try:
        yield
    finally:
        set_random_state(state)


def random_state(*, has_cuda: bool = True) -> dict[str, Any]:
    cuda = []
    if has_cuda and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # PyTorch has no annotation
        cuda = torch.cuda.get_rng_state_all()
    return {"python": random.getstate(), "numpy": np.random.get_state(), "torch": torch.get_rng_state(), "cuda": cuda}


def set_random_state(state: dict[str, Any]) -> None:
    random.setstate(state["python"])
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if state["cuda"]:
        torch.cuda.set_rng_state_all(state["cuda"][: torch.cuda.device_count()])
