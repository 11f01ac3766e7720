"""Fine-tunes the language model in the directory base with LoRA, alone or in a study. text_sites.py writes its data."""

import os
from pathlib import Path

import peft
import torch
import transformers

from p2pfl_node import federate_trainer

BLOCK_TOKENS = 32

tokenizer = transformers.AutoTokenizer.from_pretrained("base")


def read(name):
    """Return a text file of this site as blocks of tokens."""
    text = Path(os.environ.get("P2PFL_DATA", "a"), name).read_text(encoding="utf-8")
    tokens = torch.tensor(tokenizer.encode(text, verbose=False))
    blocks = tokens.unfold(0, BLOCK_TOKENS, BLOCK_TOKENS)
    return [{"input_ids": block, "labels": block} for block in blocks]


transformers.set_seed(0)
train_set = read("train.txt")
val_set = read("val.txt")
base = transformers.AutoModelForCausalLM.from_pretrained("base")
lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, fan_in_fan_out=True)
model = peft.get_peft_model(base, lora)

# GPT-2 does not declare its loss, so the Trainer would count the first token of each block, which is not predicted.
base.loss_type = "ForCausalLM"

arguments = transformers.TrainingArguments(
    "output",
    max_steps=20,
    learning_rate=5e-3,
    per_device_train_batch_size=8,
    dataloader_pin_memory=False,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
trainer = transformers.Trainer(model, arguments, train_dataset=train_set, eval_dataset=val_set)
federate_trainer(trainer, train_samples=len(train_set), val_samples=len(val_set))
trainer.train()
