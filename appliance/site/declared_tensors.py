"""What a site declares about its network's tensors, and how that is matched with a study's models."""

import functools
import hashlib
import sys
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from appliance.aggregation.model_description import Description, TensorDescription, read_description, role_by_name
from appliance.aggregation.serialization import (
    STATE_PREFIX,
    Arrays,
    Metadata,
    network_arrays,
    read_network_layout,
    serialize_arrays,
)
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import compute_digest
from appliance.protocol.model_metadata import TensorRole
from appliance.site.float32_conversion import dtype_name, is_integer_dtype


class DeclaredTensors:
    """A network's tensors. Methods raise RemoteError if a model does not fit them.

    A model has all the exchanged tensors. It also has the frozen ones to which an earlier study gave other values.
    """

    def __init__(
        self,
        exchanged: Mapping[str, Any],
        statistics: Collection[str] | None,
        frozen: Mapping[str, Any] | None,
        others: Mapping[str, str] | None = None,
    ) -> None:
        """Raises OperatorError.

        Args:
            exchanged: the tensors that sites train or average, in the network's order.
            statistics: the names of those that are not trained. None selects PyTorch's names.
            frozen: the other parameters; None if they are unknown. ``digests`` reads their values on first use.
            others: the other entries that the network's state dict needs, each with the first name of its tensor.
        """
        self.frozen, self._others = frozen, others or {}
        self._statistics = (
            None if statistics is None else {*([statistics] if isinstance(statistics, str) else statistics)}
        )
        self._is_declared = statistics is not None
        self.declare_exchanged(exchanged)

    def declare_exchanged(self, tensors: Mapping[str, Any]) -> None:
        """Replace the exchanged tensors, from which the frozen ones are left out. Raises OperatorError."""
        if tensors and (unknown := sorted(name for name in self._statistics or () if name not in tensors)):
            raise OperatorError(f"statistics names {unknown[0]!r}, but the initial model has no such tensor")
        tensors = {name: value for name, value in tensors.items() if name not in (self.frozen or ())}
        if reserved := [name for name in tensors if name.startswith(STATE_PREFIX)]:
            raise OperatorError(f"rename the tensor {reserved[0]}: {STATE_PREFIX} is the server optimizer's prefix")
        self._shapes = {name: tuple(np.shape(value)) for name, value in tensors.items()}
        dtypes = {name: dtype_name(value) for name, value in tensors.items()}
        self.tensors = {
            name: TensorDescription(name, dtype, _role(name, dtype, self._statistics)) for name, dtype in dtypes.items()
        }

    @functools.cached_property
    def digests(self) -> dict[str, bytes]:
        """The digest of each frozen tensor."""
        return {name: _tensor_digest(name, value) for name, value in (self.frozen or {}).items()}

    def initial_model(self, own: Arrays, given: bytes | None, metadata: Metadata | None = None) -> bytes:
        """Return a study's initial model with its description.

        Args:
            own: the untrained values of the exchanged tensors. With ``given``, only of those that it lacks.
            given: the model that the study's ``initial`` names.
        """
        origin = None if given is None else read_description(given)
        arrays = {name: own[name] for name in self.tensors} if given is None else self._continue(own, given, origin)
        tensors, has_roles = [*self.tensors.values()], self._is_declared
        if not has_roles and origin is not None and origin.has_roles:
            roles = {each.name: each.role for each in origin.tensors if each.role != "frozen"}
            tensors = [TensorDescription(each.name, each.dtype, roles.get(each.name, each.role)) for each in tensors]
            has_roles = True
        frozen = self.frozen or {}
        tensors += [TensorDescription(name, dtype_name(frozen[name]), "frozen") for name in frozen if name in arrays]
        has_roles |= any(each.role == "statistic" for each in tensors)
        inherited = origin.frozen if origin else None
        digest = inherited if self.frozen is None else _combine(self.digests, without=arrays)
        tied = {name: first for name, first in self._others.items() if first in arrays}
        omitted = len({*frozen, *self._others} - arrays.keys() - tied.keys())
        unfrozen = () if origin is None else sorted(arrays.keys() - {each.name for each in origin.tensors})
        description = Description(tuple(tensors), digest, has_roles, tied, omitted, tuple(unfrozen))
        return serialize_arrays(arrays, {**(metadata or {}), **description.to_metadata()})

    def _continue(self, own: Arrays, given: bytes, origin: Description | None) -> Arrays:
        """Return the tensors of a study that starts from ``given``, which may freeze or unfreeze layers."""
        arrays = network_arrays(given)
        added = {name: own[name] for name in self._shapes if name not in arrays}
        self._check_shapes({name: each.shape for name, each in (arrays | added).items()})
        expected = origin.frozen if origin else None
        if added and not (expected and self.frozen is not None):
            hint = "; to unfreeze it, pass frozen=" if expected else ""
            raise RemoteError(f"the model lacks the tensor {next(iter(added))}{hint}")
        digests = self.digests | {name: _tensor_digest(name, values) for name, values in added.items()}
        if self.frozen is not None and expected is not None and _combine(digests, without=arrays) != expected:
            raise RemoteError(
                "it was trained with other frozen weights than this network has; use the pretrained weights, the "
                "layers and the training.seed of the study that trained it, and don't freeze its local layers"
            )
        unchanged = {
            name for name in self.digests if name in arrays and digests[name] == _tensor_digest(name, arrays[name])
        }
        return {name: values for name, values in (arrays | added).items() if name not in unchanged}

    def check(self, model: bytes, *, compares_shapes: bool = True) -> Description | None:
        """Verify that a study's model belongs to this network, and return its description."""
        shapes = {each.name: each.shape for each in read_network_layout(model)}
        if self.tensors and compares_shapes:  # a program need not declare them
            self._check_shapes(shapes)
        description = read_description(model)
        if description is None:
            return None
        if self.frozen is not None and description.frozen not in (None, _combine(self.digests, without=shapes)):
            raise RemoteError(
                "this site's frozen weights differ from those of the site that started the study; load the same "
                "pretrained weights"
            )
        for each in description.tensors:
            own = "frozen" if each.name in (self.frozen or ()) else self.role(each.name) or each.role
            # A parameter under another role would escape its norm limit.
            is_conflict = "frozen" in (own, each.role) or (own == "parameter" and self._is_declared)
            if own != each.role and is_conflict:
                raise RemoteError(
                    f"the tensor {each.name} has the role {each.role} in the study, and {own} at this site"
                )
        return description

    def role(self, name: str) -> TensorRole | None:
        """Return an exchanged tensor's role at this site, if it is declared."""
        if name in self.tensors:
            return self.tensors[name].role
        return "statistic" if name in (self._statistics or ()) else None

    def _check_shapes(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        frozen = self.frozen or {}
        own = self._shapes | {name: tuple(np.shape(frozen[name])) for name in shapes if name in frozen}
        for name in sorted({*own, *shapes}):
            if own.get(name) != shapes.get(name):
                there, here = (list(each[name]) if name in each else "absent" for each in (shapes, own))
                raise RemoteError(f"the tensor {name} is {there} in the study, and {here} at this site")


def _role(name: str, dtype: str, statistics: Collection[str] | None) -> TensorRole:
    if is_integer_dtype(dtype):
        return "counter"
    if statistics is None:
        return role_by_name(name)
    return "statistic" if name in statistics else "parameter"


def _tensor_digest(name: str, value: Any) -> bytes:
    """Hash real numbers as float32, so that the same weights have one digest in any dtype that holds them."""
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor):
        if value.is_meta:
            raise OperatorError(f"the frozen tensor {name} is a meta tensor, so sites can't compare its values")
        value = value.detach().to_dense().cpu()
        value = value.dequantize() if value.is_quantized else value
        value = (value.float() if value.is_floating_point() else value).resolve_conj().numpy()
    array = np.asarray(value)
    array = np.ascontiguousarray(array, "<f4" if array.dtype.kind == "f" else None)
    hasher = hashlib.sha256(f"{name!r} {list(np.shape(value))}".encode())
    hasher.update(array.reshape(-1).view(np.uint8).data)
    return hasher.digest()


def _combine(digests: Mapping[str, bytes], *, without: Collection[str]) -> str:
    selected = sorted(digest for name, digest in digests.items() if name not in without)
    return compute_digest(b"".join(selected)) if selected else ""
