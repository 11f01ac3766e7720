"""Writes three directories of images, clinic0 to clinic2, with a subdirectory for each shape. clinic2 has no cross."""

from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

rng = np.random.default_rng(0)
for clinic, count in enumerate((150, 100, 60)):
    shapes = ("disc", "ring") if clinic == 2 else ("disc", "ring", "cross")
    for index in range(count):
        shape = shapes[index % len(shapes)]
        size = int(rng.integers(48, 96))
        noise = rng.integers(0, 60, (size, size), np.uint8)
        image = Image.fromarray(noise)

        low = size * rng.uniform(0.1, 0.25)
        high = size * rng.uniform(0.75, 0.9)
        draw = ImageDraw.Draw(image)
        if shape == "cross":
            draw.line((low, low, high, high), fill=255, width=size // 8)
            draw.line((low, high, high, low), fill=255, width=size // 8)
        else:
            fill = 255 if shape == "disc" else None
            draw.ellipse((low, low, high, high), fill=fill, outline=255, width=size // 10)

        path = Path(f"clinic{clinic}", shape, f"{index}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        image.save(path)
