"""Refuses the trainers that use DeepSpeed or FSDP, whose weights are not those of their model's parameters."""

import os
from typing import Any

from appliance.common.errors import OperatorError

_LIGHTNING_STRATEGIES = {
    "DeepSpeedStrategy": "DeepSpeed",
    "FSDPStrategy": "FSDP",
    "XLAFSDPStrategy": "FSDP",
    "ModelParallelStrategy": "FSDP",
}
_CAUSES = {
    "DeepSpeed": "its own copy of the weights would overwrite each global model",
    "FSDP": "each process has only a shard of the weights",
}
_ALTERNATIVES = {
    "DeepSpeed": "To keep DeepSpeed, write the loop with federate, and refresh its copy in after_load=",
    "FSDP": "To keep FSDP, write the loop with Site.work, as examples/fsdp.py does",
}
_HUGGING_FACE_REMEDIES = {
    "DeepSpeed": "remove deepspeed= from the training arguments, and ACCELERATE_USE_DEEPSPEED from the environment",
    "FSDP": "remove fsdp= from the training arguments, and ACCELERATE_USE_FSDP from the environment",
}


def refuse_sharding(trainer: Any, library: str) -> None:
    """Raise OperatorError if a trainer of this top-level package uses DeepSpeed or FSDP."""
    if library == "transformers":
        name = _find_in_hugging_face(trainer)
        remedy = _HUGGING_FACE_REMEDIES.get(name)
    else:
        name = _find_in_lightning(trainer)
        remedy = 'give the trainer strategy="auto" or "ddp"'

    if name:
        raise OperatorError(
            f"federate_trainer does not support {name}: {_CAUSES[name]}", remedy=f"{remedy}. {_ALTERNATIVES[name]}"
        )


def _find_in_hugging_face(trainer: Any) -> str:
    """Also find a setting that this machine ignores, so that the author's ``simulate`` fails like a site with GPUs."""
    arguments = trainer.args
    if trainer.is_deepspeed_enabled or arguments.deepspeed or _is_set("ACCELERATE_USE_DEEPSPEED"):
        return "DeepSpeed"
    if trainer.is_fsdp_enabled or arguments.fsdp or _is_set("ACCELERATE_USE_FSDP"):
        return "FSDP"
    return ""


def _is_set(variable: str) -> bool:
    return os.environ.get(variable, "").lower() == "true"  # as accelerate reads it


def _find_in_lightning(trainer: Any) -> str:
    for base in type(trainer.strategy).__mro__:
        if base.__name__ in _LIGHTNING_STRATEGIES:
            return _LIGHTNING_STRATEGIES[base.__name__]
    return ""
