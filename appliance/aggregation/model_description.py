"""A model's description of its tensors: their order, dtypes and roles, and a digest of the frozen ones that it lacks.

The site that starts a study writes it into the initial model's safetensors metadata, and every later model keeps it.
Models that were started before protocol 3 have none, and their roles follow from PyTorch's names.
"""

from collections.abc import Iterator
from typing import Annotated, Literal

import msgspec
import numpy as np
from msgspec import Meta, Struct

from appliance.aggregation.serialization import (
    Metadata,
    encode_header,
    network_arrays,
    read_layout,
    read_metadata,
    read_network_layout,
    tensor_buffers,
)
from appliance.common.errors import RemoteError
from appliance.common.zero_copy import Buffer, read_chunks
from appliance.protocol.model_metadata import ModelLayout, TensorLayout, TensorRole

DESCRIPTION_KEY = "tensors"
_FORMAT = "p2pfl-node 1"
BUFFER_ROLES = ("statistic", "counter")


class TensorDescription(Struct, frozen=True, array_like=True):
    """One tensor. ``dtype`` is its NumPy or PyTorch dtype in the network; a stored model always has float32."""

    name: str
    dtype: Annotated[str, Meta(pattern=r"^[a-z0-9_]{1,32}\Z")]
    role: TensorRole


class BufferCheck(Struct, frozen=True, array_like=True):
    """What the sites compare a buffer's first values with (``appliance.site.buffer_checks``).

    Attributes:
        fill: the value of all its elements, which the initial model has; None if that model withholds the buffer.
        rounding: the relative error that the check digits tolerate.
    """

    fill: Literal[0, 1] | None = None
    rounding: Annotated[float, Meta(ge=1e-9, le=1)] = 1.0
    digits: Annotated[tuple[Annotated[int, Meta(ge=0, le=15)], ...], Meta(max_length=8)] = ()


class Description(Struct, frozen=True, omit_defaults=True):
    """How the tensors of a stored model relate to the network that was trained.

    Attributes:
        tensors: the model's tensors in the network's order, without any server optimizer state.
        frozen: the digest of the network's frozen parameters that the model lacks. Empty if there are none, and None
            if the program did not say.
        has_roles: false if it is unknown which tensors are statistics and which are parameters.
        tied: maps each further name of a tied tensor in the network's state dict to its name in ``tensors``.
        omitted: the number of other entries that the state dict needs: frozen, constant or local tensors.
        unfrozen: the names of the tensors that are missing from the model that ``study.initial`` names.
        checks: for each of ``tensors``, its check if it is a buffer. Empty unless a script has started the study
            without ``initial``.
    """

    tensors: tuple[TensorDescription, ...]
    frozen: Annotated[str, Meta(pattern=r"^(sha256:[0-9a-f]{64})?\Z")] | None = None
    has_roles: bool = True
    tied: dict[str, str] = {}
    omitted: Annotated[int, Meta(ge=0)] = 0
    unfrozen: tuple[str, ...] = ()
    checks: tuple[BufferCheck | None, ...] = ()

    @property
    def buffers(self) -> dict[str, BufferCheck]:
        """The checks by name, in the network's order."""
        pairs = zip(self.tensors, self.checks, strict=False)
        return {tensor.name: check for tensor, check in pairs if check is not None and tensor.role in BUFFER_ROLES}

    def to_metadata(self) -> Metadata:
        fields = {"format": _FORMAT, **msgspec.to_builtins(self)}
        return {DESCRIPTION_KEY: msgspec.json.encode(fields).decode()}


def read_description(model: Buffer) -> Description | None:
    """Return a model's description, or None if it has none. Raises RemoteError unless it matches the tensors."""
    text = read_metadata(model).get(DESCRIPTION_KEY, "")
    if _FORMAT not in text:  # other programs may use the same key
        return None

    try:
        description = msgspec.json.decode(text, type=Description)
    except (msgspec.MsgspecError, RecursionError):
        raise RemoteError("the description of the model's tensors can't be read") from None

    stored_names = [tensor.name for tensor in read_network_layout(model)]
    described_names = sorted(tensor.name for tensor in description.tensors)
    # An alias must point to a stored tensor that is not an alias itself.
    allowed_targets = set(stored_names) - description.tied.keys()
    are_ties_valid = allowed_targets.issuperset(description.tied.values())
    if described_names != stored_names or not are_ties_valid:
        raise RemoteError("the model's metadata describes other tensors than it has")
    return description


def read_layout_with_roles(model: Buffer) -> ModelLayout:
    """Like ``read_network_layout``, with the roles that the model describes. Raises RemoteError."""
    description = read_description(model)
    roles: dict[str, TensorRole] = {}
    if description is not None:
        roles = {tensor.name: tensor.role for tensor in description.tensors}

    layout = read_network_layout(model)
    return tuple(msgspec.structs.replace(tensor, role=roles.get(tensor.name)) for tensor in layout)


def with_weights_of(base: Buffer, model: Buffer) -> Iterator[bytes | memoryview]:
    """Yield ``model`` in chunks, taking each tensor's values from ``base`` if it has the tensor. Raises RemoteError.

    ``base`` is the model that ``study.initial`` names. If ``model`` has no description, it gets the description of
    ``base``. This function does not check that the description fits; ``read_description`` does.
    """
    layout = read_layout(model)
    base_layout = read_layout(base)

    metadata = read_metadata(model)
    if read_description(model) is None:
        base_description = read_description(base)
        if base_description is not None:
            metadata |= base_description.to_metadata()

    model_buffers = tensor_buffers(model, layout)
    base_buffers = tensor_buffers(base, base_layout)
    base_shapes = {tensor.name: tensor.shape for tensor in base_layout}
    for tensor in layout:
        if tensor.name in base_shapes and tensor.shape != base_shapes[tensor.name]:
            raise RemoteError(f"the tensor {tensor.name} has another shape in the model that initial names")

    yield encode_header(layout, metadata)
    for tensor in layout:
        buffer = base_buffers.get(tensor.name, model_buffers[tensor.name])
        yield from read_chunks(buffer)


def find_tensor_difference(model: Buffer, other: Buffer) -> str:
    """Return how the network of ``other`` differs from that of ``model``; empty if only their values do.

    Raises RemoteError.
    """
    expected = {tensor.name: tensor for tensor in read_layout_with_roles(model)}
    actual = {tensor.name: tensor for tensor in read_layout_with_roles(other)}
    if missing := expected.keys() - actual.keys():
        return f"it lacks the tensor {min(missing)}"
    if added := actual.keys() - expected.keys():
        return f"it adds the tensor {min(added)}"

    for name, tensor in expected.items():
        if actual[name].shape != tensor.shape:
            return f"{name} has the shape {list(actual[name].shape)} instead of {list(tensor.shape)}"
        if role_of(actual[name]) != role_of(tensor):
            return f"{name} has the role {role_of(actual[name])} instead of {role_of(tensor)}"

    before = read_description(model)
    after = read_description(other)
    if before is None or after is None:
        return ""
    if after.frozen != before.frozen:
        return "it has other frozen weights"
    return "" if after.tied == before.tied else "it ties other tensors"


def has_same_parameters(model: bytes, update: bytes) -> bool:
    """Return whether an update differs from its base model in statistics at most. Raises RemoteError."""
    base_arrays = network_arrays(model)
    parameters = {tensor.name for tensor in read_layout_with_roles(model) if role_of(tensor) == "parameter"}
    for name, array in network_arrays(update).items():
        if name in parameters and not np.array_equal(array, base_arrays[name]):
            return False
    return True


def role_of(tensor: TensorLayout) -> TensorRole:
    return tensor.role or role_by_name(tensor.name)


def role_by_name(name: str) -> TensorRole:
    """Return the role of a tensor with this name in PyTorch's BatchNorm."""
    if name.endswith("num_batches_tracked"):
        return "counter"
    if name.endswith(("running_mean", "running_var")):
        return "statistic"
    return "parameter"


def unknown_roles_warning(strategy: str) -> str:
    return (
        f"its model does not say which tensors are statistics, so {strategy} may make a variance negative, unless it "
        "has PyTorch's name running_var; pass statistics= to Site.work"
    )
