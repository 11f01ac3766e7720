"""The table of a classifier's results for each class, pooled over the sites' validation sets."""

from collections.abc import Sequence

from rich.text import Text

from appliance.cli.shared.rendering import console, table
from appliance.node.status.formatting import format_percent
from appliance.protocol.model_metadata import ClassResults


def print_class_results(results: ClassResults, total: int, names: Sequence[str]) -> None:
    """Print one row per class. ``total`` is the number of samples; without ``names``, the classes are numbered."""
    numbers = ("rows", "sensitivity", "specificity", "precision", "F1", "AUROC")
    listing = table("class", *numbers, right=numbers)
    rows = zip(results.samples, results.predicted, results.correct, results.auroc, strict=True)
    for index, (samples, predicted, correct, auroc) in enumerate(rows):
        negatives = total - samples
        listing.add_row(
            Text(names[index] if len(names) == len(results.samples) else str(index)),
            str(samples),
            _percent(correct, samples),
            _percent(negatives - (predicted - correct), negatives),
            _percent(correct, predicted),
            f"{2 * correct / (samples + predicted):.3f}" if samples else "-",
            "-" if auroc is None else f"{auroc:.3f}",
        )
    console().print(listing)


def _percent(part: int, whole: int) -> str:
    return format_percent(part / whole) if 0 <= part <= whole and whole else "-"
