"""The files of ``model export --format peft``, which ``PeftModel.from_pretrained`` loads."""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from appliance.aggregation.script_metadata import SCRIPT_EPOCHS_KEY
from appliance.aggregation.serialization import network_arrays, read_metadata, serialize_arrays
from appliance.common.errors import OperatorError
from appliance.study_setup.exported_model import to_initial_model
from appliance.study_setup.tensor_file import load_bytes

CONFIG_FILE = "adapter_config.json"
WEIGHTS_FILE = "adapter_model.safetensors"
CONFIG_KEY = "adapter_config"
"""The metadata key under which a program records its adapter's configuration in the initial model."""


def program_adapter(model: bytes, config_file: Path | None, own: bytes | None = None) -> tuple[dict[str, Any], bytes]:
    """Return the configuration and the weights of an adapter that the sites' own programs have trained.

    With ``own``, the weights are those of this site's own model.
    """
    config = _read_config(model, config_file)

    arrays = network_arrays(model)
    if own is not None:
        arrays = network_arrays(load_bytes(to_initial_model(own, keeps_added_tensors=True)))  # all in float32
    is_from_federate = SCRIPT_EPOCHS_KEY in read_metadata(model)
    if is_from_federate and config["peft_type"] == "LORA":
        arrays = {_to_peft_name(name): array for name, array in arrays.items()}

    for name in arrays:
        # PEFT would skip such a tensor, and predict with an untrained adapter.
        if not _is_peft_name(name):
            raise OperatorError(
                f"the tensor {name} is not named as in a PEFT adapter, so the program did not submit "
                "get_peft_model_state_dict(model)",
                remedy="use --format safetensors",
            )
    return config, serialize_arrays(arrays, {"format": "pt"})


def _read_config(model: bytes, config_file: Path | None) -> dict[str, Any]:
    """Return the PEFT configuration in ``config_file``, or else in the model's metadata. Raises OperatorError."""
    text: bytes | str
    try:
        if config_file:
            text = config_file.read_bytes()
        else:
            text = read_metadata(model).get(CONFIG_KEY, "{}")
        config = msgspec.json.decode(text, type=dict[str, Any])
    except (OSError, msgspec.MsgspecError) as error:
        source = config_file or CONFIG_KEY
        raise OperatorError(f"{source}: can't be read as a JSON object ({error})") from None

    if "peft_type" not in config:
        source = config_file or "the model"
        raise OperatorError(
            f"{source} has no PEFT configuration; if a program trained an adapter, save that "
            f"with LoraConfig.save_pretrained(DIR), and add --adapter-config DIR/{CONFIG_FILE}"
        )
    return config


def _to_peft_name(name: str) -> str:
    """Return the name in a LoRA adapter's file for a key of a module's state dict."""
    name = re.sub(r"^.*?\b(?=base_model\.model\.)", "", name, count=1)  # a LightningModule holds the PeftModel
    name = name.replace(".modules_to_save.default.", ".")
    name = name.replace(".lora_magnitude_vector.default.weight", ".lora_magnitude_vector")
    return re.sub(r"(\.lora_\w+)\.default\b", r"\1", name)


def _is_peft_name(name: str) -> bool:
    """Return whether a tensor is named as ``get_peft_model_state_dict`` names it."""
    parts = name.split(".")
    if "default" in parts or "modules_to_save" in parts:
        return False
    return name.startswith(("base_model.", "prompt_"))


def adapter_files(config: Mapping[str, Any], weights: bytes, options: Mapping[str, Any]) -> dict[str, bytes]:
    """Return an adapter's files by name. They contain no path that is not in the study's task ``options``."""
    public = {**_without_paths(config), "inference_mode": True}

    base = str(config.get("base_model_name_or_path"))
    base_in_study = _find_base_option(base, options)
    if base_in_study is not None:
        public["base_model_name_or_path"] = base_in_study
    elif Path(base).exists():
        public["base_model_name_or_path"] = None

    config_text = json.dumps(public, indent=2, sort_keys=True) + "\n"
    return {CONFIG_FILE: config_text.encode(), WEIGHTS_FILE: weights}


def _find_base_option(base: str, options: Mapping[str, Any]) -> str | None:
    """Return the option's value that names the base model, by the end of its path or in full; None if none does."""
    for value in options.values():
        # With the slashes, only whole components of the path match.
        if isinstance(value, str) and f"/{base}".endswith(f"/{Path(value)}"):
            return value
    return base if base in options.values() else None


def _without_paths(value: Any) -> Any:
    """Return a JSON value with None in place of each path, also in nested objects."""
    if isinstance(value, Mapping):
        return {key: _without_paths(item) for key, item in value.items()}
    if isinstance(value, str) and value.startswith(("/", "~/", "./", "../")):
        return None
    return value
