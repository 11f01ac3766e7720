"""A model's description of its tensors: their order, dtypes and roles, and a digest of the frozen ones that it lacks.

The site that starts a study writes it into the initial model's safetensors metadata, and every later model keeps it.
Models that were started before protocol 3 have none, and their roles follow from PyTorch's names.
"""

from collections.abc import Iterator
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from appliance.aggregation.serialization import (
    Metadata,
    encode_header,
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


class TensorDescription(Struct, frozen=True, array_like=True):
    """One tensor. ``dtype`` is the one in the network, by its name in NumPy or PyTorch; models store float32."""

    name: str
    dtype: Annotated[str, Meta(pattern=r"^[a-z0-9_]{1,32}\Z")]
    role: TensorRole


class Description(Struct, frozen=True, omit_defaults=True):
    """
    Attributes:
        tensors: in the network's order, without any server optimizer state.
        frozen: the digest of the network's frozen parameters that the model lacks. Empty if there are none, and None
            if the program did not say.
        has_roles: false if nothing told the statistics from the parameters.
        tied: the further names of tied tensors in the network's state dict, each with its name in ``tensors``.
        omitted: the number of other entries that the state dict needs: frozen, constant or local tensors.
        unfrozen: the tensors that the model of the study's ``initial`` lacked.
    """

    tensors: tuple[TensorDescription, ...]
    frozen: Annotated[str, Meta(pattern=r"^(sha256:[0-9a-f]{64})?\Z")] | None = None
    has_roles: bool = True
    tied: dict[str, str] = {}
    omitted: Annotated[int, Meta(ge=0)] = 0
    unfrozen: tuple[str, ...] = ()

    def to_metadata(self) -> Metadata:
        return {DESCRIPTION_KEY: msgspec.json.encode({"format": _FORMAT, **msgspec.to_builtins(self)}).decode()}


def read_description(model: Buffer) -> Description | None:
    """Return a model's description, or None if it has none. Raises RemoteError unless it matches the tensors."""
    text = read_metadata(model).get(DESCRIPTION_KEY, "")
    if _FORMAT not in text:  # other programs may use the same key
        return None
    try:
        description = msgspec.json.decode(text, type=Description)
    except (msgspec.MsgspecError, RecursionError):
        raise RemoteError("the description of the model's tensors can't be read") from None
    names, tied = [each.name for each in read_network_layout(model)], description.tied
    if sorted(each.name for each in description.tensors) != names or not {*tied.values()} <= {*names} - tied.keys():
        raise RemoteError("the model's metadata describes other tensors than it has")
    return description


def read_layout_with_roles(model: Buffer) -> ModelLayout:
    """Like ``read_network_layout``, with the roles that the model describes. Raises RemoteError."""
    description = read_description(model)
    roles = {each.name: each.role for each in description.tensors} if description else {}
    return tuple(msgspec.structs.replace(each, role=roles.get(each.name)) for each in read_network_layout(model))


def with_weights_of(base: Buffer, model: Buffer) -> Iterator[bytes | memoryview]:
    """Yield a model in chunks, with the values of each tensor that ``base`` has too. Raises RemoteError.

    A model without a description must have the tensors of ``base``, and gets its description.
    """
    layout, base_layout, metadata = read_layout(model), read_layout(base), read_metadata(model)
    if read_description(model) is None and (description := read_description(base)):
        metadata |= description.to_metadata()
    own, given, shared = tensor_buffers(model, layout), tensor_buffers(base, base_layout), {*base_layout}
    if reshaped := [each.name for each in layout if each.name in given and each not in shared]:
        raise RemoteError(f"the tensor {reshaped[0]} has another shape in the model that initial names")
    yield encode_header(layout, metadata)
    for tensor in layout:
        yield from read_chunks(given.get(tensor.name, own[tensor.name]))


def role_of(tensor: TensorLayout) -> TensorRole:
    return tensor.role or role_by_name(tensor.name)


def role_by_name(name: str) -> TensorRole:
    """Return the role of a tensor with this name in PyTorch's BatchNorm."""
    if name.endswith("num_batches_tracked"):
        return "counter"
    return "statistic" if name.endswith(("running_mean", "running_var")) else "parameter"


def unknown_roles_warning(strategy: str) -> str:
    return (
        f"its model does not say which tensors are statistics, so {strategy} may make a variance negative, unless it "
        "has PyTorch's name running_var; pass statistics= to Site.work, under protocol 3"
    )
