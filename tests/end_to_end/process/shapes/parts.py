"""The data and the networks of the scripts in this directory. The independent FedAvg imports them too."""

import torch
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

TRAIN_SAMPLES = (24, 40, 56)
VAL_SAMPLES = 12
BATCH_SIZE = 8
LATENT_SIZE = 3
TOKENS = 16


def read_rows(site):
    """Return a site's training set and validation set. Each site has its own distribution."""
    generator = torch.Generator().manual_seed(site)
    count = TRAIN_SAMPLES[site]
    inputs = torch.randn(count + VAL_SAMPLES, 4, generator=generator) + site / 2
    targets = inputs[:, :1] - inputs[:, 1:2].abs() + site
    return TensorDataset(inputs[:count], targets[:count]), TensorDataset(inputs[count:], targets[count:])


def create_network(dropout=0.2):
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(dropout), nn.Linear(8, 1))


def compute_loss(network, batch):
    inputs, targets = batch
    return nn.functional.mse_loss(network(inputs), targets)


def create_gan():
    generator = nn.Sequential(nn.Linear(LATENT_SIZE, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 4))
    return nn.ModuleDict({"generator": generator, "discriminator": create_network()})


def compute_gan_loss(logits, *, is_real):
    return nn.functional.softplus(-logits if is_real else logits).mean()


class Texts(IterableDataset):
    """A stream of tokenized texts, without a length."""

    def __init__(self, count, seed):
        self.count = count
        self.seed = seed

    def __iter__(self):
        generator = torch.Generator().manual_seed(self.seed)
        for _ in range(self.count):
            tokens = torch.randint(TOKENS, (6,), generator=generator).sort().values
            yield {"input_ids": tokens, "labels": tokens}


def create_language_model():
    from peft import LoraConfig, get_peft_model  # noqa: PLC0415 - slow, and only one script needs them
    from transformers import LlamaConfig, LlamaForCausalLM  # noqa: PLC0415

    torch.manual_seed(0)  # instead of pretrained weights
    config = LlamaConfig(
        vocab_size=TOKENS,
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.3,
    )
    adapter = LoraConfig(r=2, lora_dropout=0.2, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    return get_peft_model(LlamaForCausalLM(config), adapter)
