"""A plain MONAI pipeline: random patches for training, and sliding windows for validation."""

from pathlib import Path

import torch
from monai import transforms
from monai.data import CacheDataset
from monai.inferers import sliding_window_inference
from monai.losses import DiceCELoss
from monai.metrics import compute_dice
from monai.networks.nets import UNet

KEYS = ("image", "label")
PATCH = (16, 16, 16)
loss_function = DiceCELoss(sigmoid=True)


def build_network():
    return UNet(spatial_dims=3, in_channels=1, out_channels=1, channels=(8, 16), strides=(2,), num_res_units=1)


def load_scans(root, split):
    directory = Path(root, split)
    images = sorted((directory / "images").iterdir())
    scans = [{"name": str(image), "image": image, "label": directory / "labels" / image.name} for image in images]

    steps = [
        transforms.LoadImaged(KEYS, ensure_channel_first=True),
        transforms.ScaleIntensityRanged("image", a_min=0, a_max=100, b_min=0, b_max=1),
    ]
    if split == "training":
        steps.append(transforms.RandSpatialCropd(KEYS, PATCH))
    steps.append(transforms.ToTensord(KEYS, track_meta=False))
    return CacheDataset(scans, transforms.Compose(steps), progress=False)


def predict(model, images):
    return sliding_window_inference(images, PATCH, sw_batch_size=8, predictor=model)


@torch.no_grad()
def score_scan(model, scan):
    """Return the loss and the Dice of one whole scan. Without the organ, Dice is 1 if none is predicted, else 0."""
    model.eval()
    label = scan["label"][None]
    logits = predict(model, scan["image"][None])
    dice = compute_dice(logits > 0, label, ignore_empty=False)
    return loss_function(logits, label).item(), dice.item()
