"""The files of ``model export --format peft``, which ``PeftModel.from_pretrained`` loads."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from appliance.aggregation.serialization import network_arrays, read_metadata, serialize_arrays
from appliance.common.errors import OperatorError

CONFIG_FILE, WEIGHTS_FILE = "adapter_config.json", "adapter_model.safetensors"
CONFIG_KEY = "adapter_config"
"""The metadata key under which a program records its adapter's configuration in the initial model."""


def program_adapter(model: bytes, config_file: Path | None) -> tuple[dict[str, Any], bytes]:
    """Return the configuration and the weights of an adapter that the sites' own programs have trained."""
    try:
        text = config_file.read_bytes() if config_file else read_metadata(model).get(CONFIG_KEY, "{}")
        config = msgspec.json.decode(text, type=dict[str, Any])
    except (OSError, msgspec.MsgspecError) as error:
        raise OperatorError(f"{config_file or CONFIG_KEY}: can't be read as a JSON object ({error})") from None
    if "peft_type" not in config:
        raise OperatorError(
            f"{config_file or 'the model'} has no PEFT configuration; if a program trained an adapter, save that "
            f"with LoraConfig.save_pretrained(DIR), and add --adapter-config DIR/{CONFIG_FILE}"
        )
    arrays = network_arrays(model)
    for name in arrays:
        # PEFT would skip such a tensor, and predict with an untrained adapter.
        if not name.startswith(("base_model.", "prompt_")) or {"default", "modules_to_save"} & {*name.split(".")}:
            raise OperatorError(
                f"the tensor {name} is not named as in a PEFT adapter, so the program did not submit "
                "get_peft_model_state_dict(model); use --format safetensors"
            )
    return config, serialize_arrays(arrays, {"format": "pt"})


def adapter_files(config: Mapping[str, Any], weights: bytes, options: Mapping[str, Any]) -> dict[str, bytes]:
    """Return an adapter's files by name. The only paths in them are those in ``options``, the study's."""
    public = {**_without_paths(config), "inference_mode": True}
    base = str(config.get("base_model_name_or_path"))
    named = [each for each in options.values() if isinstance(each, str) and f"/{base}".endswith(f"/{Path(each)}")]
    if named or base in options.values():
        public["base_model_name_or_path"] = named[0] if named else base
    elif Path(base).exists():
        public["base_model_name_or_path"] = None
    return {CONFIG_FILE: json.dumps(public, indent=2, sort_keys=True).encode() + b"\n", WEIGHTS_FILE: weights}


def _without_paths(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _without_paths(item) for key, item in value.items()}
    return None if isinstance(value, str) and value.startswith(("/", "~/", "./", "../")) else value
