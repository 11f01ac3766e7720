"""What a site declares about its network's tensors, and how that is matched with a study's models."""

import copy
import functools
import hashlib
import sys
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from msgspec.structs import replace

from appliance.aggregation.model_description import (
    BUFFER_ROLES,
    BufferCheck,
    Description,
    TensorDescription,
    read_description,
    role_by_name,
)
from appliance.aggregation.serialization import (
    STATE_PREFIX,
    Arrays,
    Metadata,
    network_arrays,
    read_network_layout,
    serialize_arrays,
)
from appliance.aggregation.withheld_buffers import find_withheld, placeholder, require_buffers
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import compute_digest
from appliance.common.zero_copy import Buffer
from appliance.protocol.model_metadata import TensorRole
from appliance.site.buffer_checks import describe_buffer
from appliance.site.float32_conversion import dtype_name, is_integer_dtype, split_tensor
from appliance.site.wrapped_tensors import inner_tensors


class DeclaredTensors:
    """The tensors of this site's network, with their roles. Methods raise RemoteError if a model does not fit them.

    A tensor's role (``TensorRole``) says how it is aggregated. A study's model has all the tensors that sites exchange.
    It also has the frozen tensors to which an earlier study gave other values.
    """

    def __init__(
        self,
        exchanged: Mapping[str, Any],
        statistics: Collection[str] | None,
        frozen: Mapping[str, Any] | None,
        other_entries: Mapping[str, str] | None = None,
    ) -> None:
        """Record which tensors are exchanged and which are frozen. Raises OperatorError if a name is invalid.

        Args:
            exchanged: the tensors that sites train or average, in the network's order.
            statistics: the names of the exchanged tensors that are not trained. With None, they are recognized by the
                names that PyTorch gives them, such as ``running_mean``.
            frozen: the other parameters; None if they are unknown. ``frozen_digests`` hashes them on first use.
            other_entries: the remaining entries of the network's state dict. A tied tensor occurs under several names,
                so each entry maps its own name to the name under which its tensor occurs first.
        """
        self.frozen = frozen
        self._other_entries = other_entries or {}

        if isinstance(statistics, str):
            statistics = [statistics]
        self._statistics = None if statistics is None else {*statistics}
        self._has_named_statistics = statistics is not None

        self.declare_exchanged(exchanged)

    def declare_exchanged(self, tensors: Mapping[str, Any]) -> None:
        """Replace the exchanged tensors with ``tensors``, leaving out the frozen tensors. Raises OperatorError."""
        if tensors and self._statistics:
            unknown = sorted(name for name in self._statistics if name not in tensors)
            if unknown:
                raise OperatorError(f"statistics names {unknown[0]!r}, but the initial model has no such tensor")

        frozen = self.frozen or {}
        exchanged = {name: value for name, value in tensors.items() if name not in frozen}
        if reserved := [name for name in exchanged if name.startswith(STATE_PREFIX)]:
            raise OperatorError(f"rename the tensor {reserved[0]}: {STATE_PREFIX} is the server optimizer's prefix")

        self._shapes = {name: tuple(np.shape(value)) for name, value in exchanged.items()}
        descriptions: dict[str, TensorDescription] = {}
        for name, value in exchanged.items():
            dtype = dtype_name(value)
            role = _role(name, dtype, self._statistics)
            descriptions[name] = TensorDescription(name=name, dtype=dtype, role=role)
        self.tensors: dict[str, TensorDescription] = descriptions

    def without_tied(self, tied: Mapping[str, str]) -> "DeclaredTensors":
        """Return a copy that exchanges each tied tensor only under its first name."""
        reduced = copy.copy(self)
        reduced._other_entries = {**self._other_entries, **tied}
        reduced._shapes = {name: shape for name, shape in self._shapes.items() if name not in tied}
        reduced.tensors = {name: tensor for name, tensor in self.tensors.items() if name not in tied}
        return reduced

    @functools.cached_property
    def frozen_digests(self) -> dict[str, bytes]:
        """The digest of each frozen tensor."""
        frozen = self.frozen or {}
        return {name: _tensor_digest(name, value) for name, value in frozen.items()}

    def initial_model(self, untrained: Arrays, given: bytes | None, metadata: Metadata | None = None) -> bytes:
        """Return the bytes of ``initial_tensors``."""
        return serialize_arrays(*self.initial_tensors(untrained, given, metadata))

    def initial_tensors(
        self,
        untrained: Arrays,
        given: bytes | memoryview | None,
        metadata: Metadata | None = None,
        *,
        withholds_buffers: bool = False,
    ) -> tuple[Arrays, Metadata]:
        """Return the tensors of a study's initial model, and its metadata with their description.

        Args:
            untrained: the initial values of the exchanged tensors. It needs only the tensors that ``given`` lacks.
            given: the model that the study's ``initial`` names; None if the study has no ``initial``.
            withholds_buffers: whether the model has checks instead of this site's buffers. It then accepts a ``given``
                that withholds them too.
        """
        if given is not None and not withholds_buffers:
            require_buffers(given)

        if given is None:
            origin = None
            arrays = {name: untrained[name] for name in self.tensors}
        else:
            origin = read_description(given)
            arrays = self._tensors_from_given(untrained, given, origin)

        description = self._describe(arrays, origin)
        if given is not None and origin is not None and find_withheld(given):
            checks = origin.buffers
            description = replace(description, checks=tuple(checks.get(each.name) for each in description.tensors))
        elif given is None and withholds_buffers:
            description = _withhold_buffers(arrays, description)
        metadata = metadata or {}
        return arrays, {**metadata, **description.to_metadata()}

    def _describe(self, arrays: Arrays, origin: Description | None) -> Description:
        """Return the description of an initial model. ``origin`` describes the model that it continues, if any."""
        tensors, has_roles = self._describe_exchanged(origin)
        frozen = self.frozen or {}
        for name in frozen:
            if name in arrays:
                dtype = dtype_name(frozen[name])
                tensors.append(TensorDescription(name=name, dtype=dtype, role="frozen"))

        frozen_digest: str | None = None
        if self.frozen is not None:
            frozen_digest = _combined_digest(self.frozen_digests, without=arrays)
        elif origin is not None:
            frozen_digest = origin.frozen

        tied = {name: first_name for name, first_name in self._other_entries.items() if first_name in arrays}
        not_exchanged = {*frozen, *self._other_entries}
        omitted = not_exchanged - arrays.keys() - tied.keys()

        unfrozen = []
        if origin is not None:
            origin_names = {tensor.name for tensor in origin.tensors}
            unfrozen = sorted(arrays.keys() - origin_names)

        return Description(
            tensors=tuple(tensors),
            frozen=frozen_digest,
            has_roles=has_roles,
            tied=tied,
            omitted=len(omitted),
            unfrozen=tuple(unfrozen),
        )

    def _describe_exchanged(self, origin: Description | None) -> tuple[list[TensorDescription], bool]:
        """Return the exchanged tensors, and whether their roles are known.

        If this site has not named its statistics, the tensors inherit their roles from ``origin``.
        """
        tensors = list(self.tensors.values())
        if self._has_named_statistics:
            return tensors, True
        if origin is None or not origin.has_roles:
            has_statistics = any(tensor.role == "statistic" for tensor in tensors)
            return tensors, has_statistics

        origin_roles = {tensor.name: tensor.role for tensor in origin.tensors if tensor.role != "frozen"}
        inherited = []
        for tensor in tensors:
            role = origin_roles.get(tensor.name, tensor.role)
            inherited.append(TensorDescription(name=tensor.name, dtype=tensor.dtype, role=role))
        return inherited, True

    def _tensors_from_given(self, untrained: Arrays, given: bytes | memoryview, origin: Description | None) -> Arrays:
        """Return the tensors of a study that starts from ``given``. The study may freeze or unfreeze layers."""
        arrays = network_arrays(given)
        added = {name: untrained[name] for name in self._shapes if name not in arrays}
        combined = arrays | added
        self._check_shapes({name: values.shape for name, values in combined.items()})

        origin_digest = origin.frozen if origin else None
        if added:
            missing = next(iter(added))
            if not origin_digest:
                raise RemoteError(f"the model lacks the tensor {missing}")
            if self.frozen is None:
                raise RemoteError(f"the model lacks the tensor {missing}; to unfreeze it, pass frozen=")

        # The added tensors were frozen in the earlier study, so the origin's digest covers them.
        digests = self.frozen_digests | {name: _tensor_digest(name, values) for name, values in added.items()}
        can_compare = self.frozen is not None and origin_digest is not None
        if can_compare and _combined_digest(digests, without=arrays) != origin_digest:
            raise RemoteError(
                "it was trained with other frozen weights than this network has; use the pretrained weights, the "
                "layers and the training.seed of the study that trained it, and don't freeze its local layers"
            )

        # The model keeps a frozen tensor only if an earlier study gave it other values.
        for name in self.frozen_digests:
            if name in arrays and digests[name] == _tensor_digest(name, arrays[name]):
                del combined[name]
        return combined

    def check(self, model: Buffer, *, compares_shapes: bool = True) -> Description | None:
        """Verify that a study's model belongs to this network. Return the model's description, if it has any."""
        shapes = {tensor.name: tensor.shape for tensor in read_network_layout(model)}
        if self.tensors and compares_shapes:  # a program need not declare its tensors
            self._check_shapes(shapes)

        description = read_description(model)
        if description is None:
            return None

        if self.frozen is not None:
            own_digest = _combined_digest(self.frozen_digests, without=shapes)
            if description.frozen is not None and description.frozen != own_digest:
                layers = dict.fromkeys(name.partition(".")[0] for name in self.frozen if name not in shapes)
                raise RemoteError(
                    f"this site's frozen weights (in {', '.join([*layers][:3]) or 'no layer'}) differ from those of "
                    "the site that started the study; load the same pretrained weights, or seed random ones. If a "
                    "script updates them, as a teacher or a moving average, name them in shared="
                )

        self._check_roles(description)
        return description

    def _check_roles(self, description: Description) -> None:
        frozen = self.frozen or {}
        for tensor in description.tensors:
            own_role = "frozen" if tensor.name in frozen else self.role(tensor.name)
            if own_role is None or own_role == tensor.role:
                continue

            is_frozen_on_one_side = "frozen" in (own_role, tensor.role)
            # A parameter under another role would escape its norm limit.
            is_declared_parameter = own_role == "parameter" and self._has_named_statistics
            if is_frozen_on_one_side or is_declared_parameter:
                raise RemoteError(
                    f"the tensor {tensor.name} has the role {tensor.role} in the study, and {own_role} at this site"
                )

    def role(self, name: str) -> TensorRole | None:
        """Return an exchanged tensor's role at this site; None if the tensor is not declared."""
        if name in self.tensors:
            return self.tensors[name].role
        if self._statistics and name in self._statistics:
            return "statistic"
        return None

    def _check_shapes(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        frozen = self.frozen or {}
        frozen_shapes = {name: tuple(np.shape(frozen[name])) for name in shapes if name in frozen}
        own_shapes = self._shapes | frozen_shapes

        for name in sorted({*own_shapes, *shapes}):
            if own_shapes.get(name) != shapes.get(name):
                in_study = list(shapes[name]) if name in shapes else "absent"
                at_site = list(own_shapes[name]) if name in own_shapes else "absent"
                raise RemoteError(f"the tensor {name} is {in_study} in the study, and {at_site} at this site")


def _withhold_buffers(arrays: Arrays, description: Description) -> Description:
    """Replace the buffers in ``arrays`` with placeholders, and return the description with their checks."""
    checks: list[BufferCheck | None] = []
    for tensor in description.tensors:
        if tensor.role not in BUFFER_ROLES:
            checks.append(None)
            continue

        values = arrays[tensor.name]
        check = describe_buffer(tensor.name, values, tensor.dtype)
        checks.append(check)
        if check.fill is None:
            arrays[tensor.name] = placeholder(values.shape)
    return replace(description, checks=tuple(checks)) if any(checks) else description


def _role(name: str, dtype: str, statistics: Collection[str] | None) -> TensorRole:
    if is_integer_dtype(dtype):
        return "counter"
    if statistics is None:
        return role_by_name(name)
    return "statistic" if name in statistics else "parameter"


def _tensor_digest(name: str, value: Any) -> bytes:
    """Return the SHA-256 of a tensor's name, shape and values.

    Real numbers are hashed as float32, so that the same weights have one digest in any dtype that holds them.
    """
    if getattr(value, "is_meta", False):
        raise OperatorError(f"the frozen tensor {name} is a meta tensor, so sites can't compare its values")

    shape = list(np.shape(value))
    hasher = hashlib.sha256(f"{name!r} {shape}".encode())
    for inner in inner_tensors(value):
        for part in split_tensor(inner):
            hasher.update(_hashed_bytes(part))
    return hasher.digest()


def _hashed_bytes(value: Any) -> memoryview:
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor):
        value = value.detach().to_dense().cpu()
        if value.is_quantized:
            value = value.dequantize()
        if value.is_floating_point():
            value = value.float()
        value = value.resolve_conj().numpy()

    array = np.asarray(value)
    dtype = "<f4" if array.dtype.kind == "f" else None
    array = np.ascontiguousarray(array, dtype)
    return array.reshape(-1).view(np.uint8).data


def _combined_digest(digests: Mapping[str, bytes], *, without: Collection[str]) -> str:
    """Return one digest of the tensors' digests, skipping the names in ``without``; empty if no tensor remains."""
    selected = sorted(digest for name, digest in digests.items() if name not in without)
    if not selected:
        return ""
    return compute_digest(b"".join(selected))
