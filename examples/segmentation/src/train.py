"""Trains a 3D U-Net on one site's scans, and reports the global model's mean Dice."""

import os

import numpy as np
import torch
from monai.data import DataLoader
from monai.utils import set_determinism
from pipeline import build_network, load_scans, loss_function, score_scan

from p2pfl_node import Site

set_determinism(seed=0)
training = load_scans(os.environ["P2PFL_DATA"], "training")
validation = load_scans(os.environ["P2PFL_DATA"], "validation")
model = build_network()

for work in Site().work(first=model.state_dict()):
    model.load_state_dict(work.weights)
    loss, dice = np.mean([score_scan(model, scan) for scan in validation], axis=0)

    settings = work.study["training"]
    torch.manual_seed(settings["seed"] + work.round)
    optimizer = torch.optim.Adam(model.parameters(), settings["learning_rate"])
    model.train()
    for _ in range(work.epochs):
        for batch in DataLoader(training, batch_size=settings["batch_size"], shuffle=True):
            optimizer.zero_grad()
            loss_function(model(batch["image"]), batch["label"]).backward()
            optimizer.step()

    metrics = {"loss": loss, "dice": dice}
    work.submit(model.state_dict(), samples=len(training), metrics=metrics, validation_samples=len(validation))
