"""What ``test_predict.py`` shares with other tests."""

import safetensors.torch
import torch

from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.predict import predict
from appliance.trainer.tabular.task import build_network

OPTIONS = {"label": "y", "classes": ["no", "yes"], "numbers": ["x"], "hidden": []}


def run(source, target, options=OPTIONS, **more):
    """Predict with a model whose probability of the last class is sigmoid(x). Return the reported lines."""
    state = {name: torch.zeros_like(each) for name, each in build_network(parse_options(options)).state_dict().items()}
    if "1.weight" in state:
        state["1.weight"][-1, 0] = 1
    lines = []
    predict(options, safetensors.torch.save(state), source, target, report=lines.append, **more)
    return lines
