"""Converts a committed model to each format of ``model export``. Only some formats need PyTorch and the task."""
# ruff: noqa: PLC0415 - the trainer's modules import PyTorch

import functools
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from appliance.aggregation.model_description import DESCRIPTION_KEY, read_description, read_layout_with_roles, role_of
from appliance.aggregation.model_schema import Schema, find_schema_difference
from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import network_arrays, read_metadata, read_network_layout
from appliance.aggregation.trees.forest import parse_forest
from appliance.aggregation.trees.lightgbm_text import to_lightgbm
from appliance.aggregation.trees.monotone_check import verify_constraints
from appliance.aggregation.withheld_buffers import require_buffers
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest
from appliance.common.zero_copy import Buffer
from appliance.config.config import Config
from appliance.protocol.expectations import describe_expectations
from appliance.protocol.study import Study
from appliance.protocol.tree_settings import Direction
from appliance.sdk.views.models import LineageEntry
from appliance.site.own_model import BASE_KEY
from appliance.site.tied_tensors import find_tied
from appliance.study_setup.exported_model import converted_metadata
from appliance.study_setup.initial_schema import model_schema
from appliance.study_setup.tensor_file import StoredTensor, compose_file, load_bytes, read_tensors
from appliance.task_types.monotone_constraints import describe_constraints
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import parse_options
from appliance.trainer_jobs.model.adapter_files import CONFIG_KEY, adapter_files, program_adapter
from appliance.trainer_jobs.model.cohort_disclosure import export_notes
from appliance.trainer_jobs.model.infinite_ranges import restore_infinities
from appliance.trainer_jobs.model.network_dtypes import SAFETENSORS_DTYPES, to_network_dtype
from appliance.trainer_jobs.trainer_directory import trainer_dir

if TYPE_CHECKING:
    from appliance.trainer.task import Task
    from appliance.trainer.training.local_layer_store import LocalLayerStore

PROGRAM_FORMATS = ("torch", "onnx")
METADATA_FILE = "p2pfl-node.json"
"""Name of the metadata inside a .pt2 archive or an ONNX model. Every export also writes the metadata to FILE.json."""
_LOCAL_MODEL_WARNING = (
    "this program includes a local model trained on one site's data alone; it should not leave that site"
)
_SCRIPT_MODEL_WARNING = "this model has weights that one site has trained alone; it should not leave that site"
_COMPLETE_NEEDS_TASK = "--complete has added nothing, because only the study's program can build its network."
_OWN_NEEDS_PROGRAM = "--own combines the global model and this site's part into one program: add --format torch"
_TIED_KEY = "tied"


@dataclass
class Export:
    """One export of a committed model. Its methods raise OperatorError.

    Attributes:
        form: the value of ``--format``.
        own: whether to include this site's local model or local layers.
        script_model: with ``own`` in a script's study, the file that the trainer has stored.
        load_task: creates the study's task; None outside an ``ExportJob``.
        notes: what the operator must know to use the result.
        source: in an evaluation, the ``study`` that had the model and its ``version`` there.
        has_network_dtypes, has_tied_once: whether ``--dtype network`` and ``--tied-once`` are given.
    """

    config: Config
    study: Study
    entry: LineageEntry
    model: Buffer
    form: str
    own: bool
    load_task: "Callable[[], Task] | None" = None
    notes: list[str] = field(default_factory=list)
    source: dict[str, object] = field(default_factory=dict)
    has_network_dtypes: bool = False
    has_tied_once: bool = False
    script_model: bytes | None = None

    def needs_task(self, *, complete: bool, adapter_config: Path | None) -> bool:
        """Return whether ``convert`` creates the task, which may read the data and run the study's code."""
        if task_type(self.study.task).runs_program or self.form in ("committed", "lightgbm"):
            return False
        if self.form in PROGRAM_FORMATS:
            return True
        if self._has_all_tensors:
            return False
        if self.form == "peft":
            return self.own or not self._is_program_adapter(adapter_config)
        return self.own or complete

    def convert(self, *, complete: bool, adapter_config: Path | None) -> Buffer | dict[str, bytes]:
        """Return the file, or a directory's files by name.

        If a safetensors file needs the task, return only what the task adds, which is the argument of ``weights``.
        """
        task_type(self.study.task).validate_export(self.study, self.form)
        self.notes += export_notes(self.study.task)
        self.notes += self._describe_guarantee()
        if self._local_entries and self.script_model is None:
            self.notes.append(self._describe_local_entries())
        if complete and task_type(self.study.task).runs_program:
            self.notes.append(_COMPLETE_NEEDS_TASK)
        if self._expected_inputs:
            self.notes.append(self._expected_inputs)
        if self._monotone and self.form != "committed":  # the signed bytes are evidence, also of a fault
            self._verify_constraints()

        if self.script_model is not None:
            return self._export_script_model(self.script_model, adapter_config)
        self._require_buffers()
        if self.own and self._is_regression:
            raise OperatorError("a regression has no personalized model", remedy="remove --own")
        if self.form in PROGRAM_FORMATS:
            return self._export_program()
        if self.own and not self._can_add_local_layers():
            raise OperatorError(_OWN_NEEDS_PROGRAM)

        if self.form == "lightgbm":
            return self._export_lightgbm()
        if self.form == "peft":
            return self._export_adapter(adapter_config)
        if self.form == "committed":
            return self.model

        if (complete or self.own) and not self._has_all_tensors:
            return self._task_tensors()
        return self.weights()

    def weights(self, from_task: Buffer | None = None) -> Buffer:
        """Return a file for ``load_state_dict``: the committed bytes, if they need no change. It is not in memory."""
        stored = read_tensors(self.script_model or self.model)
        tensors = {tensor.name: stored[tensor.name] for tensor in read_network_layout(self.model)}
        corrected = self._clamped_variances(tensors) | restore_infinities(tensors, read_metadata(self.model))
        tensors |= corrected
        if self.has_network_dtypes:
            tensors = self._in_network_dtypes(tensors)

        added: dict[str, StoredTensor] = {}
        if self.script_model is not None:
            tied = self._tied_names()
            added = {name: tensor for name, tensor in stored.items() if name not in tensors and name not in tied}
        elif from_task is None:
            tied = self._tied_names()
        else:
            added, tied = _parse_task_tensors(from_task, tensors)
        if not self.has_tied_once:
            named = tensors | added
            added |= {alias: named[name] for alias, name in tied.items()}

        schema = self._schema or Schema()
        metadata = {**schema.to_metadata(), **read_metadata(self.model)}
        if self.has_network_dtypes or self.has_tied_once:
            metadata["format"] = "pt"  # transformers 4 rejects a file whose metadata lacks it
        elif from_task is None and not self.own and not added and not corrected and len(tensors) == len(stored):
            return self.model

        if self.script_model is not None:  # it is no conversion of a committed model
            metadata.pop(DESCRIPTION_KEY, None)
            return compose_file(tensors | added, {**metadata, BASE_KEY: self.entry.digest})
        self.notes.append("For the evidence check, export the signed bytes with --format committed.")
        metadata = converted_metadata(metadata, self.entry.digest, added)
        return compose_file(tensors | added, metadata)

    def metadata(self, file_digest: Digest | None, torch_version: str) -> bytes:
        """Return the export's metadata. ``file_digest`` is that of the written file, if it is known."""
        if self.form in PROGRAM_FORMATS:
            # Exported programs are not guaranteed to load in another version of PyTorch.
            return self._metadata(task=self.study.task, torch=torch_version)
        if self.form in ("lightgbm", "peft"):
            return self._metadata(task=self.study.task)
        return self._metadata(file_digest=file_digest)

    def _export_script_model(self, content: bytes, adapter_config: Path | None) -> Buffer | dict[str, bytes]:
        if self.form not in ("safetensors", "peft"):
            raise OperatorError(
                "a script's own model has only the formats safetensors and peft", remedy="remove --format"
            )

        stored = {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in read_tensors(content).items()}
        for tensor in read_network_layout(self.model):
            if stored.get(tensor.name) != (tensor.dtype, tuple(tensor.shape)):
                raise OperatorError(f"this site's own model does not match the global model in {tensor.name}")

        self.notes.append("This is this site's own model. Any metrics in the metadata are those of the global model.")
        if self.form == "peft":
            return self._export_adapter(adapter_config)
        return self.weights()

    def _require_buffers(self) -> None:
        if self.form != "committed" and task_type(self.study.task).runs_program:
            require_buffers(self.model)

    def _verify_constraints(self) -> None:
        """Check the study's monotone constraints against every tree, and note them."""
        columns = parse_options(self.study.task.options).columns
        forest = parse_forest(self.model_bytes)
        if forest.numeric_features != len(columns.numbers):
            raise OperatorError(
                "this version's trees are for other columns than the study's", remedy="use an earlier version"
            )

        verify_constraints(forest, self._monotone, columns.numbers)
        sentences = "; ".join(describe_constraints(self._monotone, columns))
        self.notes.append(f"Verified in every tree of the global model: {sentences}.")

    def _describe_guarantee(self) -> list[str]:
        guarantee = self.entry.guarantee
        if guarantee is None or not guarantee.epsilon or self.own:
            return []
        return [f"The model has {guarantee}."]

    def _describe_local_entries(self) -> str:
        entries = ", ".join(self._local_entries)
        text = (
            f"The export lacks what the script keeps at each site with local=: {entries}. For a site's whole model, "
            "add --own, or save it in the script, after the loop."
        )
        if self.form != "peft":
            text += " Load this file with load_state_dict(..., strict=False)."
        return text

    def _can_add_local_layers(self) -> bool:
        """Return whether the task has local layers, and the format can hold them."""
        if self.form in ("committed", "lightgbm") or self._has_all_tensors:
            return False
        return bool(self._task.local_layers)

    def _clamped_variances(self, tensors: dict[str, StoredTensor]) -> dict[str, StoredTensor]:
        """Return the running variances that have negative values, clamped to 0. A program's model is not clamped."""
        # Quantization may have made a variance negative. The metrics were computed after ``Network.load`` clamped it.
        statistics = [tensor.name for tensor in read_layout_with_roles(self.model) if role_of(tensor) == "statistic"]
        if task_type(self.study.task).runs_program:
            return {}

        clamped = {}
        for name in statistics:
            if name.endswith("running_var") and (np.frombuffer(tensors[name].content[:], "<f4") < 0).any():
                clamped[name] = tensors[name].converted("F32", lambda values: values.clip(0))
        return clamped

    def _in_network_dtypes(self, tensors: dict[str, StoredTensor]) -> dict[str, StoredTensor]:
        description = read_description(self.model)
        if description is None:
            raise OperatorError(
                "this model does not record its network's dtypes, as it has no description of its tensors",
                remedy="remove --dtype network",
            )

        converted = {}
        for tensor in description.tensors:
            if tensor.dtype not in SAFETENSORS_DTYPES:
                raise OperatorError(
                    f"the tensor {tensor.name} can't be written as {tensor.dtype}", remedy="remove --dtype network"
                )
            converted[tensor.name] = to_network_dtype(tensor.name, tensors[tensor.name], tensor.dtype)
        return converted

    def _task_tensors(self) -> bytes:
        """Return a file with the tensors of the task's network that the model lacks. Its metadata has the ties."""
        from appliance.trainer.export.program import load_network
        from appliance.trainer.export.state_dict import Gaps, complete_state_dict, find_gaps

        network = load_network(self._task, self.model_bytes, self.study.training.seed, self._layer_store).module
        gaps = find_gaps(network, network_arrays(self.model_bytes))

        state = network.state_dict()
        tied = gaps.tied | find_tied({name: state[name] for name in gaps.missing})
        gaps = Gaps(tied=tied, missing=[name for name in gaps.missing if name not in tied])
        metadata = {_TIED_KEY: msgspec.json.encode(gaps.tied).decode()}
        return complete_state_dict(self._task, network, arrays={}, gaps=gaps, metadata=metadata)

    def _tied_names(self) -> dict[str, str]:
        """Return the stored tensor's name for each alias of a tied tensor, and note what else the model lacks."""
        description = read_description(self.model)
        remedy = "Load it with load_state_dict(..., strict=False)"
        if not self._has_all_tensors:
            remedy += ", or export it with --complete, or with --own if the task has local layers"

        if description is None and not self._has_all_tensors:
            self.notes.append(f"The file lacks any frozen, tied or local tensors of the network. {remedy}.")
        elif description and description.omitted:
            lacking = f"{description.omitted} of the network's tensors"
            self.notes.append(f"The file lacks {lacking}, which sites don't exchange. {remedy}.")

        return description.tied if description else {}

    def _export_lightgbm(self) -> bytes:
        assert self._schema is not None, "see validate_export"  # noqa: S101 - otherwise a bug
        forest = parse_forest(self.model_bytes)
        if not forest.finished_trees:
            raise OperatorError(f"version {self.entry.version} has no finished tree", remedy="export a later one")
        names = [*self._schema.numbers, *self._schema.categories]
        return to_lightgbm(forest, names, self.study.monotone_directions)

    def _is_program_adapter(self, config_file: Path | None) -> bool:
        """Return whether the sites' own programs have trained the adapter, rather than the built-in trainer."""
        if self._has_all_tensors:
            return True
        # Programs may also train a study that names a task, at sites without the built-in trainer.
        return config_file is not None or CONFIG_KEY in read_metadata(self.model)

    def _export_adapter(self, config_file: Path | None) -> dict[str, bytes]:
        if self._is_program_adapter(config_file):
            config, weights = program_adapter(self.model_bytes, config_file, self.script_model)
            return adapter_files(config, weights, self.study.task.options)

        task = self._task
        from appliance.trainer.export.adapter import export_adapter
        from appliance.trainer.export.program import load_network

        network = load_network(task, self.model_bytes, self.study.training.seed, self._layer_store)
        config, weights = export_adapter(task, network)
        return adapter_files(config, weights, self.study.task.options)

    def _export_program(self) -> bytes:
        """Return a ``torch.export`` program or an ONNX model, with the metadata inside."""
        from appliance.trainer.export.onnx_model import export_onnx, require_onnx
        from appliance.trainer.export.program import TORCH_VERSION, export_program, load_predictor
        from appliance.trainer.personalization.ensemble import load_personalized
        from appliance.trainer.tabular.calibration import recalibrate
        from appliance.trainer.trees.model import load_model

        if self.form == "onnx":
            require_onnx()

        study = self.study
        task = self._task
        layers = self._layer_store
        metadata = self.metadata(file_digest=None, torch_version=TORCH_VERSION)

        personalized = None
        if self.own and not layers:
            personalized = load_personalized(trainer_dir(self.config), self.entry.study, self.entry.digest, task)

        load = None
        if study.kind.sums_histograms:
            load = functools.partial(load_model, parse_options(study.task.options))

        model = recalibrate(self.model_bytes, self.entry.metrics)
        files = {METADATA_FILE: metadata.decode()}
        seed = study.training.seed
        if self.form == "torch":
            return export_program(task, model, files, seed, personalized, layer_store=layers, load=load)
        predictor = load_predictor(task, model, seed, personalized, layer_store=layers, load=load)
        return export_onnx(task, predictor, files)

    @property
    def _expected_inputs(self) -> str:
        """The note on the study's units and ranges; empty if it states none."""
        if not task_type(self.study.task).has_feature_columns:
            return ""
        expectations = parse_options(self.study.task.options).expect
        if not expectations:
            return ""

        return (
            f"The model expects {describe_expectations(expectations)}. The file converts no unit and applies no "
            "range: pass a value outside its range as missing, as p2pfl_node.read_features does."
        )

    @functools.cached_property
    def _local_entries(self) -> tuple[str, ...]:
        if not task_type(self.study.task).runs_program:
            return ()
        try:
            return ScriptMetadata.decode(read_metadata(self.model)).local
        except RemoteError:
            return ()  # another site has written the record, which must not prevent an export

    @property
    def _monotone(self) -> dict[str, Direction]:
        if not self.study.kind.sums_histograms:
            return {}
        return self.study.tree_settings.monotone or {}

    @property
    def _is_regression(self) -> bool:
        schema = self._schema
        if not schema:
            return False
        return bool(schema.label) and not schema.classes

    @property
    def _has_all_tensors(self) -> bool:
        return task_type(self.study.task).has_complete_model

    @functools.cached_property
    def model_bytes(self) -> bytes:
        """The whole model in memory, for the formats that can't stream it."""
        return load_bytes(self.model)

    @functools.cached_property
    def _schema(self) -> Schema | None:
        return model_schema(self.model, self.study)

    @functools.cached_property
    def _task(self) -> "Task":
        assert self.load_task is not None, "see needs_task"  # noqa: S101 - otherwise a bug
        task = self.load_task()
        if difference := find_schema_difference(self._schema or Schema(), task.model_schema()):
            raise OperatorError(f"this site's task no longer matches the model: {difference}")
        return task

    @property
    def _layer_store(self) -> "LocalLayerStore | None":
        from appliance.trainer.training.local_layer_store import LocalLayerStore

        if self.own and self._task.local_layers:
            return LocalLayerStore(trainer_dir(self.config), self.study)
        return None

    def _metadata(self, **extra: object) -> bytes:
        """Return the metadata as JSON. ``extra`` adds keys such as the task, which names the input columns."""
        entry = self.entry
        # These fields describe single sites: whether this node stores the model, its own metrics, and each site's
        # results. An export may be passed on, and the sites share their results only with the members.
        omitted = ("here", "answer", "sites")
        lineage = {name: value for name, value in msgspec.structs.asdict(entry).items() if name not in omitted}

        metadata: dict[str, object] = {
            "cluster": self.config.cluster.name,
            "version": entry.version,
            "digest": entry.digest,
            "format": self.form,
            "lineage": lineage,
        }
        if self._schema:
            metadata["schema"] = self._schema
        if self._local_entries:
            metadata["local"] = self._local_entries
        if self.source:
            metadata["source"] = self.source
        if self.study.task.threshold is not None:
            metadata["threshold"] = self.study.task.threshold
        if self._expected_inputs:
            metadata["expect"] = self._expected_inputs
        if self._monotone and self.form != "committed":
            metadata["monotone"] = self._monotone
        metadata.update(extra)
        if self.script_model is not None:
            metadata["warning"] = _SCRIPT_MODEL_WARNING
        elif self.own:
            metadata["warning"] = _LOCAL_MODEL_WARNING

        return msgspec.json.format(msgspec.json.encode(metadata), indent=2)


def _parse_task_tensors(file: Buffer, model: dict[str, StoredTensor]) -> tuple[dict[str, StoredTensor], dict[str, str]]:
    """Return the tensors and the ties of ``Export._task_tensors``. A study's code can forge that file."""
    error = OperatorError("the study's code has returned tensors that don't complete this model; nothing was written")
    try:
        added = read_tensors(file)
        tied = msgspec.json.decode(read_metadata(file).get(_TIED_KEY, ""), type=dict[str, str])
    except (RemoteError, msgspec.MsgspecError):
        raise error from None

    replaces_tensor = not model.keys().isdisjoint([*added, *tied])
    if replaces_tensor or not {*model, *added}.issuperset(tied.values()):
        raise error
    return added, tied
