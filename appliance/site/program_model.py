"""A training program's model, as it declares it to ``Site.work``."""

import copy
from collections.abc import Callable, Collection, Mapping
from typing import Any

from appliance.aggregation.model_description import read_layout_with_roles, role_of, unknown_roles_warning
from appliance.aggregation.serialization import Arrays, network_arrays, read_metadata
from appliance.common.errors import OperatorError, RemoteError
from appliance.protocol.strategies import SERVER_OPTIMIZERS
from appliance.site.declared_tensors import DeclaredTensors
from appliance.site.float32_conversion import to_float32
from appliance.site.payloads import Weights, encode_weights, network_in


class ProgramModel:
    """Encodes a program's models, and checks a study's. Methods raise OperatorError. See ``Site.work``."""

    def __init__(
        self,
        first: Mapping[str, Any] | bytes | None = None,
        statistics: Collection[str] | None = None,
        frozen: Mapping[str, Any] | None = None,
    ) -> None:
        weights = network_in(first) if isinstance(first, bytes) else first or {}
        self._metadata = read_metadata(first) if isinstance(first, bytes) else {}
        self.has_first = first is not None
        self.declared = DeclaredTensors(weights, statistics, None if frozen is None else dict(frozen))
        # A state dict shares memory with the model, and a later study must not start from trained weights.
        self._first = _copy_arrays(weights, self.declared)
        _ = self.declared.digests
        self._own_frozen: Weights = {}
        self._order = [*weights]
        self.is_declared = self.has_first or statistics is not None or frozen is not None

    def weights(self, base: bytes, *, has_dtypes: bool = False) -> Weights:
        """Return the tensors that the program must load.

        If an earlier study has replaced frozen tensors that ``base`` lacks, these include their original values.
        """
        frozen, weights = self.declared.frozen or {}, network_in(base, self.declared.tensors, has_dtypes=has_dtypes)
        for name in frozen.keys() & weights.keys() - self._own_frozen.keys():
            self._own_frozen[name] = _copy_tensor(frozen[name])
        weights |= {name: _copy_tensor(each) for name, each in self._own_frozen.items() if name not in weights}
        return {name: weights[name] for name in self._order if name in weights} | weights

    def initial_model(self, base: bytes, weights: Mapping[str, Any] | None = None) -> bytes:
        """Return a study's initial model: ``base`` if the study has ``initial``, or else ``weights`` or ``first``."""
        declared, own = self.declared, self._first
        if weights is not None:
            declared = copy.copy(declared)
            declared.declare_exchanged(weights)
            own = _copy_arrays(weights, declared)
        try:
            return declared.initial_model(own, base or None, self._metadata)
        except RemoteError as error:
            raise OperatorError(f"initial: this program trains another model: {error.reason}") from None

    def check(self, base: bytes, study: Mapping[str, Any], *, compares_shapes: bool = True) -> list[str]:
        """Verify that a round's base model belongs to this program, and return warnings."""
        try:
            description = self.declared.check(base, compares_shapes=compares_shapes)
        except RemoteError as error:
            raise OperatorError(f"this program trains another model: {error.reason}") from None
        strategy, warnings = study["aggregation"]["strategy"], []
        if description and description.frozen and self.declared.frozen is None:
            warnings.append("its network has frozen weights; pass frozen= to Site.work, to compare this site's")
        if description and description.frozen is None and self.declared.frozen:
            warnings.append("the site that started it did not pass frozen=, so this site's are not compared")
        statistics = [
            each.name
            for each in read_layout_with_roles(base)
            if self.declared.role(each.name) == "statistic" != role_of(each)
        ]
        if statistics:
            warnings.append(
                f"it treats the statistic {statistics[0]} as a parameter, because the site that started it did not "
                "declare that one, or the cluster was not on protocol 3"
            )
        elif description and not description.has_roles and strategy in SERVER_OPTIMIZERS:
            warnings.append(unknown_roles_warning(strategy))
        return warnings

    def encode_update(self, weights: Mapping[str, Any] | bytes, read_base: Callable[[], bytes]) -> bytes:
        """Return trained weights as an update, which has a frozen tensor only if the base model has it."""
        frozen = self.declared.frozen
        if isinstance(weights, bytes) or not frozen:
            return encode_weights(weights)
        base = network_arrays(read_base())
        trained = {name: value for name, value in weights.items() if name not in frozen}
        return encode_weights(trained | {name: base[name] for name in frozen if name in base})


def _copy_tensor(value: Any) -> Any:
    return value.detach().clone() if hasattr(value, "detach") else copy.deepcopy(value)


def _copy_arrays(weights: Mapping[str, Any], declared: DeclaredTensors) -> Arrays:
    return {name: to_float32(name, weights[name]).copy() for name in declared.tensors}
