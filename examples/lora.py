"""Federated LoRA fine-tuning of a Hugging Face model: lora.py SHARD SHARDS.

Only the adapters and the classifier head are exchanged. The base model is small and untrained, so that the example runs
anywhere. Load your own with ``AutoModelForSequenceClassification.from_pretrained``: every site needs the same one.

For ``PeftModel.from_pretrained``: p2pfl-node model export best --format peft --out adapter
"""

import json
import sys

import safetensors.torch
import torch

from p2pfl_node import Site, declare_operators

declare_operators()  # peft imports torchvision, which fails if it was built for CUDA and PyTorch was not

from peft import LoraConfig, get_peft_model, get_peft_model_state_dict, set_peft_model_state_dict  # noqa: E402 - see above
from transformers import BertConfig, BertForSequenceClassification  # noqa: E402 - see above

shard, shards = map(int, sys.argv[1:])

torch.manual_seed(0)
config = BertConfig(vocab_size=128, hidden_size=64, num_hidden_layers=2, num_attention_heads=4, intermediate_size=128)
model = get_peft_model(
    BertForSequenceClassification(config),
    LoraConfig(r=8, target_modules=["query", "value"], modules_to_save=["classifier"], task_type="SEQ_CLS"),
)

rng = torch.Generator().manual_seed(shard)
texts = torch.randint(ord("a"), ord("z") + 1, (300, 12), generator=rng)
labels = (texts == ord("a")).any(1).long()  # does the word have an "a"?
validation_texts = torch.randint(ord("a"), ord("z") + 1, (100, 12), generator=rng)
validation_labels = (validation_texts == ord("a")).any(1).long()


def adapters() -> dict[str, torch.Tensor]:
    """Return the trainable weights, which the sites share."""
    return {name: tensor.detach().clone() for name, tensor in get_peft_model_state_dict(model).items()}


@torch.no_grad()
def evaluate() -> dict[str, torch.Tensor]:
    model.eval()
    output = model(input_ids=validation_texts, labels=validation_labels)
    accuracy = (output.logits.argmax(1) == validation_labels).float().mean()
    return {"loss": output.loss, "accuracy": accuracy}


def train(epochs: int) -> None:
    model.train()
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trainable, lr=5e-3)
    for _ in range(epochs):
        for batch in torch.randperm(len(labels)).split(30):
            optimizer.zero_grad()
            output = model(input_ids=texts[batch], labels=labels[batch])
            output.loss.backward()
            optimizer.step()


# The study's models keep the initial model's metadata, so any site can export the adapter with its configuration.
adapter_config = {**model.peft_config["default"].to_dict(), "base_model_name_or_path": None}  # may be a local path
metadata = {"adapter_config": json.dumps(adapter_config, default=sorted)}  # a set becomes a sorted list
initial = safetensors.torch.save(adapters(), metadata)

# A site with another base model is refused.
frozen = {name: parameter for name, parameter in model.named_parameters() if not parameter.requires_grad}

with Site() as site:
    for work in site.work(initial=initial, frozen=frozen):
        set_peft_model_state_dict(model, work.weights)
        metrics = evaluate()  # of the global model, so before training
        train(work.epochs)

        size = sum(tensor.numel() for tensor in adapters().values())
        print(f"round {work.study_round}: loss {metrics['loss']:.3f}; {size} parameters sent", flush=True)
        work.submit(adapters(), samples=len(labels), metrics=metrics, validation_samples=len(validation_labels))
