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
    has_names = len(names) == len(results.samples)

    rows = zip(results.samples, results.predicted, results.correct, results.auroc, strict=True)
    for index, (samples, predicted, correct, auroc) in enumerate(rows):
        negatives = results.negatives[index] if results.negatives else total - samples
        false_positives = predicted - correct
        true_negatives = negatives - false_positives

        name = names[index] if has_names else str(index)
        sensitivity = _percent(correct, samples)
        specificity = _percent(true_negatives, negatives)
        precision = _percent(correct, predicted)
        f1 = 2 * correct / (samples + predicted) if samples else None
        listing.add_row(Text(name), str(samples), sensitivity, specificity, precision, _score(f1), _score(auroc))

    console().print(listing)


def _percent(part: int, whole: int) -> str:
    if whole and 0 <= part <= whole:
        return format_percent(part / whole)
    return "-"


def _score(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f}"
