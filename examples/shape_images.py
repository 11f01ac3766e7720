"""Writes three directories of images, clinic0 to clinic2, with a subdirectory for each shape. clinic2 has no cross."""

from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

rng = np.random.default_rng(0)
for clinic, count in enumerate((150, 100, 60)):
    shapes = ("disc", "ring", "cross")[: 2 if clinic == 2 else 3]
    for index in range(count):
        shape, size = shapes[index % len(shapes)], int(rng.integers(48, 96))
        image = Image.fromarray(rng.integers(0, 60, (size, size), np.uint8))
        draw, (low, high) = ImageDraw.Draw(image), size * rng.uniform((0.1, 0.75), (0.25, 0.9))
        if shape == "cross":
            draw.line((low, low, high, high), 255, size // 8)
            draw.line((low, high, high, low), 255, size // 8)
        else:
            draw.ellipse((low, low, high, high), 255 if shape == "disc" else None, 255, size // 10)
        path = Path(f"clinic{clinic}", shape, f"{index}.png")
        path.parent.mkdir(parents=True, exist_ok=True)
        image.save(path)
