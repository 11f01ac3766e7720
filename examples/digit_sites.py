"""Writes three sites' handwritten digits into the directories a, b and c. No site has all ten digits to train on.

a.npz, b.npz and c.npz have the training images again, for a private script, whose site splits them itself.
The images are from Alpaydin and Kaynak (1998), Optical Recognition of Handwritten Digits, CC BY 4.0.
"""

from importlib.resources import files
from pathlib import Path

import numpy as np
import safetensors.numpy

MISSING_DIGITS = {"a": (7, 8, 9), "b": (4, 5, 6), "c": (0, 1, 2, 3)}

digits = safetensors.numpy.load((files("appliance.trainer") / "digits" / "digits.safetensors").read_bytes())
for number, (site, missing) in enumerate(MISSING_DIGITS.items()):
    Path(site).mkdir(exist_ok=True)
    part = {name: values[number::3] for name, values in digits.items()}

    is_present = ~np.isin(part["training.labels"], missing)
    images = part["training.images"][is_present]
    labels = part["training.labels"][is_present]
    np.savez(Path(site, "train.npz"), images=images, labels=labels)
    np.savez(Path(site, "val.npz"), images=part["held_out.images"], labels=part["held_out.labels"])
    np.savez(f"{site}.npz", images=images, labels=labels)
