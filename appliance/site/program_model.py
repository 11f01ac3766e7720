"""A training program's model, as it declares it to ``Site.work``."""

import contextlib
import copy
import sys
from collections.abc import Callable, Collection, Mapping
from typing import Any

from appliance.aggregation.model_description import (
    read_description,
    read_layout_with_roles,
    role_of,
    unknown_roles_warning,
)
from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import Arrays, network_arrays, read_layout, read_metadata
from appliance.aggregation.withheld_buffers import find_withheld
from appliance.common.errors import OperatorError, RemoteError
from appliance.protocol.strategies import SERVER_OPTIMIZERS
from appliance.site.buffer_checks import require_same_buffers
from appliance.site.declared_tensors import DeclaredTensors
from appliance.site.float32_conversion import from_float32
from appliance.site.mapped_file import Content
from appliance.site.payloads import EncodedWeights, Weights, decode_weights, encode_weights
from appliance.site.tied_tensors import find_tied, without_tied
from appliance.system.study_seed import release_study_seed


class ProgramModel:
    """Encodes a program's models, and checks a study's models. Methods raise OperatorError. See ``Site.work``."""

    def __init__(
        self,
        initial: Mapping[str, Any] | bytes | None = None,
        statistics: Collection[str] | None = None,
        frozen: Mapping[str, Any] | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> None:
        weights: Mapping[str, Any]
        self._metadata = dict(metadata or {})
        if isinstance(initial, bytes):
            weights = decode_weights(initial)
            self._metadata = {**read_metadata(initial), **self._metadata}
        else:
            weights = initial or {}

        if frozen is not None:
            frozen = dict(frozen)
        self.declared = DeclaredTensors(weights, statistics, frozen)

        # A state dict shares memory with the model, and a later study must not start from trained weights.
        self._initial_weights = _copy_arrays(weights, self.declared)
        _ = self.declared.frozen_digests  # cached while the frozen tensors have their original values
        self._original_frozen: Weights = {}
        self._tensor_order = list(weights)
        self._own_ties = find_tied({name: weights[name] for name in self.declared.tensors})
        self._base_ties: Mapping[str, str] = {}
        self._first_buffers: Arrays | None = None
        """The values for a model's placeholders, once they have been compared."""

        self.has_initial_weights = initial is not None
        self.has_declared_tensors = self.has_initial_weights or statistics is not None or frozen is not None

    def weights(self, base: Content, *, restores_dtypes: bool = False) -> Weights:
        """Return the tensors that the program must load.

        If an earlier study has replaced frozen tensors that ``base`` lacks, the result has their original values.
        If ``base`` withholds buffers, the result has this site's.
        """
        release_study_seed()  # for a program that shares its bundle with a script that uses ``federate``
        frozen = self.declared.frozen or {}
        weights = decode_weights(base, self.declared.tensors, restores_dtypes=restores_dtypes)
        self._base_ties = _read_ties(base)
        weights |= self._fill_withheld(base, restores_dtypes=restores_dtypes)

        # Save the frozen tensors that the program is about to overwrite for the first time.
        unsaved = weights.keys() - self._original_frozen.keys()
        for name in frozen.keys() & unsaved:
            self._original_frozen[name] = _copy_tensor(frozen[name])

        for name, original in self._original_frozen.items():
            if name not in weights:
                weights[name] = _copy_tensor(original)

        ordered = {name: weights[name] for name in self._tensor_order if name in weights}
        return ordered | weights  # the tensors that ``initial`` lacks come last

    def compare_buffers(self, base: Content) -> Arrays:
        """Verify that this site's buffers begin like the starting site's, and return those that ``base`` checks."""
        description = read_description(base)
        checks = {} if description is None else description.buffers
        if checks and not self.has_initial_weights:
            raise OperatorError(
                "this study's initial model lacks its buffers, because each site begins with its own",
                remedy="pass the untrained weights as site.work(initial=...)",
            )

        dtypes = {name: tensor.dtype for name, tensor in self.declared.tensors.items()}
        require_same_buffers(checks, self._initial_weights, dtypes)
        self._first_buffers = {name: self._initial_weights[name] for name in checks}
        return self._first_buffers

    def adopt_buffers(self, buffers: Arrays) -> None:
        """Use the buffers that an earlier process has compared."""
        self._first_buffers = buffers

    def _fill_withheld(self, base: Content, *, restores_dtypes: bool) -> Weights:
        """Return this site's values for the placeholders of ``base``, in the form of ``decode_weights``."""
        names = find_withheld(base)
        description = read_description(base)
        if not names or description is None:
            return {}

        buffers = self._first_buffers
        if buffers is None or not buffers.keys() >= set(names):
            buffers = self.compare_buffers(base)

        torch = sys.modules.get("torch")
        described = {tensor.name: tensor for tensor in description.tensors} | self.declared.tensors
        filled: Weights = {}
        for name in names:
            values = buffers[name].copy()
            filled[name] = torch.from_numpy(values) if torch else values
            if restores_dtypes:
                filled[name] = from_float32(filled[name], described[name].dtype)

        for alias, name in description.tied.items():
            if name in filled and alias in self.declared.tensors:
                filled[alias] = filled[name]
        return filled

    def initial_model(self, base: Content, weights: Mapping[str, Any] | None = None) -> Content:
        """Return a study's initial model.

        Args:
            base: the model that the study's key ``initial`` names; empty if the study starts from untrained weights.
            weights: the untrained weights. They default to the constructor's ``initial``.
        """
        declared = self.declared
        untrained = self._initial_weights
        ties = self._own_ties
        if weights is not None:
            declared = copy.copy(declared)
            declared.declare_exchanged(weights)
            untrained = _copy_arrays(weights, declared)
            ties = find_tied({name: weights[name] for name in declared.tensors})

        try:
            declared = declared.without_tied(_read_ties(base) if base else ties)
            given = memoryview(base) if base else None
            is_script = bool(ScriptMetadata.decode(self._metadata).format)
            arrays, metadata = declared.initial_tensors(untrained, given, self._metadata, withholds_buffers=is_script)
        except RemoteError as error:
            remedy = self._explain_local_tensors(base)
            raise OperatorError(f"initial: this program trains another model: {error.reason}{remedy}") from None
        return EncodedWeights(arrays, metadata).copy()

    def _explain_local_tensors(self, base: Content) -> str:
        """Return the end of an error if a given model has other local tensors than this script; otherwise nothing."""
        with contextlib.suppress(RemoteError):
            given = ScriptMetadata.decode(read_metadata(base)).local
            if given != ScriptMetadata.decode(self._metadata).local:
                return (
                    f"; that model was made with local={list(given)}. Use the same entries, or load its export in the "
                    "script, with strict=False, instead of setting initial"
                )
        return ""

    def check(self, base: Content, study: Mapping[str, Any], *, compares_shapes: bool = True) -> list[str]:
        """Verify that a round's base model belongs to this program, and return warnings."""
        try:
            # First, because other classes also give other shapes, which would not name the cause.
            ScriptMetadata.decode(self._metadata).require_same(ScriptMetadata.decode(read_metadata(base)))
            self._base_ties = _read_ties(base)
            description = self.declared.without_tied(self._base_ties).check(base, compares_shapes=compares_shapes)
        except RemoteError as error:
            remedy = "all sites must build the same model, with the same vocabulary and classes"
            raise OperatorError(f"this program trains another model: {error.reason}; {remedy}") from None

        strategy = study["aggregation"]["strategy"]
        warnings = []
        if description:
            if description.frozen and self.declared.frozen is None:
                warnings.append("its network has frozen weights; pass frozen= to Site.work, to compare this site's")
            if description.frozen is None and self.declared.frozen:
                warnings.append("the site that started it did not pass frozen=, so this site's are not compared")

        statistics = self._find_unrecognized_statistics(base)
        lacks_roles = description is not None and not description.has_roles
        if statistics:
            warnings.append(
                f"it treats the statistic {statistics[0]} as a parameter, because the site that started it did not "
                "declare that one"
            )
        elif lacks_roles and strategy in SERVER_OPTIMIZERS:
            warnings.append(unknown_roles_warning(strategy))
        return warnings

    def check_amendment(self, base: Content) -> None:
        """Verify that this amended program can continue from the study's latest model."""
        own = ScriptMetadata.decode(self._metadata)
        try:
            started = ScriptMetadata.decode(read_metadata(base))
            own.require_continuation(started)
            self.declared.without_tied(_read_ties(base)).check(base)
        except RemoteError as error:
            raise OperatorError(
                f"the amended script trains another model: {error.reason}",
                remedy="keep the network, its frozen weights, local= and shared= as they were, or start a new study",
            ) from None

    def _find_unrecognized_statistics(self, base: Content) -> list[str]:
        """Return the names of this program's statistics that have another role in the base model."""
        names = []
        for tensor in read_layout_with_roles(base):
            is_own_statistic = self.declared.role(tensor.name) == "statistic"
            if is_own_statistic and role_of(tensor) != "statistic":
                names.append(tensor.name)
        return names

    def encode_update(
        self, weights: Mapping[str, Any] | bytes, read_base: Callable[[], Content]
    ) -> bytes | EncodedWeights:
        """Return trained weights as an update, which has a frozen tensor only if the base model has it."""
        if self._base_ties:
            weights = decode_weights(weights) if isinstance(weights, bytes) else weights
            weights = without_tied(weights, self._base_ties)

        frozen = self.declared.frozen
        if isinstance(weights, bytes) or not frozen:
            return encode_weights(weights)

        base = network_arrays(memoryview(read_base()))
        trained = {name: value for name, value in weights.items() if name not in frozen}
        frozen_in_base = {name: base[name] for name in frozen if name in base}
        return encode_weights(trained | frozen_in_base)


def _read_ties(model: Content) -> dict[str, str]:
    """Return the names of tied tensors that a model leaves out. An export has them all."""
    description = read_description(model)
    if description is None or not description.tied:
        return {}
    stored = {tensor.name for tensor in read_layout(model)}
    return {name: first_name for name, first_name in description.tied.items() if name not in stored}


def _copy_tensor(value: Any) -> Any:
    if hasattr(value, "detach"):  # a PyTorch tensor
        return value.detach().clone()
    return copy.deepcopy(value)


def _copy_arrays(weights: Mapping[str, Any], declared: DeclaredTensors) -> Arrays:
    content = EncodedWeights({name: weights[name] for name in declared.tensors}).copy()
    return network_arrays(memoryview(content))
