"""A script for the Hugging Face Trainer that trains alone, or in a study. digit_sites.py writes its data.

The model is small and untrained, so that the example runs anywhere. language_model.py tunes a pretrained one.
"""

import os
from pathlib import Path

import numpy as np
import torch
import transformers

from p2pfl_node import federate_trainer


def read(name):
    arrays = np.load(Path(os.environ.get("P2PFL_DATA", "a"), name))
    images = torch.tensor(arrays["images"]).unsqueeze(1) / 255
    labels = arrays["labels"].tolist()
    return [{"pixel_values": image, "labels": label} for image, label in zip(images, labels, strict=True)]


def compute_metrics(prediction):
    return {"accuracy": (prediction.predictions.argmax(1) == prediction.label_ids).mean()}


transformers.set_seed(0)
train_set = read("train.npz")
val_set = read("val.npz")
config = transformers.ResNetConfig(
    num_channels=1, embedding_size=32, hidden_sizes=[64], depths=[1], layer_type="basic", num_labels=10
)
model = transformers.ResNetForImageClassification(config)

arguments = transformers.TrainingArguments(
    "output",
    num_train_epochs=10,
    learning_rate=5e-3,
    warmup_steps=10,
    per_device_train_batch_size=16,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
trainer = transformers.Trainer(
    model, arguments, train_dataset=train_set, eval_dataset=val_set, compute_metrics=compute_metrics
)
federate_trainer(trainer, train_samples=len(train_set), val_samples=len(val_set))
trainer.train()
