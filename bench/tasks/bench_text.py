"""LoRA fine-tuning of a pretrained text encoder, as a plug-in. A site's data is a NumPy archive of token ids."""

import numpy as np
import torch
from torch import nn

from appliance.trainer.task import Samples, Task
from p2pfl_node import declare_operators

declare_operators()

from peft import LoraConfig, inject_adapter_in_model  # noqa: E402 - it imports torchvision, which needs the operators
from transformers import AutoModel  # noqa: E402 - see above


class Classifier(nn.Module):
    def __init__(self, name):
        super().__init__()
        encoder = AutoModel.from_pretrained(name, add_pooling_layer=False)
        self.encoder = inject_adapter_in_model(
            LoraConfig(r=16, lora_alpha=32, target_modules=["query", "value"]), encoder
        )
        self.head = nn.Linear(encoder.config.hidden_size, 2)

    def forward(self, tokens):
        mask = (tokens != 0)[..., None]
        return self.head((self.encoder(tokens, mask[..., 0]).last_hidden_state * mask).sum(1) / mask.sum(1))


class Lora(Task):
    """The option ``encoder`` names the pretrained model."""

    name, classes = "reviews", 2

    def __init__(self, data, options, _cache):
        with np.load(data.path) as arrays:
            tokens, labels, held_out = (torch.from_numpy(arrays[name]) for name in ("images", "labels", "held_out"))
        super().__init__(*(Samples(tokens[rows], labels[rows]) for rows in (~held_out, held_out)), shard=data.shard)
        self.options = options

    def network(self):
        return Classifier(self.options["encoder"])
