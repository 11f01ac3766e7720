"""A table that tests export again, and a task for it."""

import random

TASK = {"name": "tabular", "data": "rows", "options": {"label": "y", "classes": ["no", "yes"], "numbers": ["a", "b"]}}


def export(path, rows, *, shift=0):
    """Write the first rows of one endless table, with ``shift`` added to the column a."""
    rng = random.Random(0)
    lines = ["a,b,y"]
    for _ in range(rows):
        a = rng.gauss(0, 1)
        b = rng.gauss(0, 1)
        label = "yes" if a + b > 0 else "no"
        lines.append(f"{a + shift:.4f},{b:.4f},{label}")
    path.write_text("\n".join(lines) + "\n")
