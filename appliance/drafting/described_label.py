"""Infers a study's label from descriptions, which omit rare classes."""

from collections import Counter
from collections.abc import Iterator, Sequence

from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.drafting.columns import Kind
from appliance.drafting.described_columns import PooledColumn
from appliance.drafting.label import MAX_NUMERIC_CLASSES, Label, add_classes, order_classes, require_listed

_NAME_CLASSES = "name all classes (--class A --class B)"


def described_label(column: PooledColumn, classes: Sequence[str], *, is_regression: bool | None) -> Label:
    """Infer the target. ``classes`` and ``is_regression`` are the user's choices, if any. Raises OperatorError."""
    name = column.name
    reason = ""
    if not classes and is_regression is None and column.may_hold_numbers:
        is_regression, reason = _infer_regression(column)

    if is_regression:
        if not column.may_hold_numbers:
            raise OperatorError(
                f"regression needs numbers ({name}: {column.describe_types()})", remedy="choose another --label"
            )
        return Label(name=name, classes=[], reason=f"regression{reason}", warnings=column.untyped_warnings())

    chosen = [*classes] or _infer_classes(column)
    for site, version in column.detailed.items():
        try:
            require_listed(name, Counter(version.values), chosen)
        except OperatorError as error:
            raise OperatorError(
                f"at {site}, {error}. If they are other codes for {', '.join(chosen)}, have them mapped in that "
                "site's node.toml, and published"
            ) from None
    return Label(name=name, classes=chosen, reason=f"classification{reason}", warnings=[*_warnings(column, chosen)])


def _infer_regression(column: PooledColumn) -> tuple[bool, str]:
    """Return whether a numeric label is a regression target, and the clause that tells the user why."""
    values = column.category.values
    if column.kinds:
        if not values or len(values) > MAX_NUMERIC_CLASSES:
            return True, ", because the sites describe a number without a short list of values (override: --class)"

        largest = next(iter(column.detailed.values()))
        is_complete_somewhere = len(column.incomplete_sites) < len(column.detailed)
        if largest.values and is_complete_somewhere:
            return False, f", because the sites list {len(values)} numbers (override: --regression)"

    raise OperatorError(
        f"the descriptions don't tell whether {column.name} has classes; {_NAME_CLASSES}, or use --regression"
    )


def _infer_classes(column: PooledColumn) -> list[str]:
    if column.common_kind() not in {Kind.NUMBER, Kind.CATEGORY}:
        raise OperatorError(
            f"the classes of {column.name} are not described ({column.describe_types()}); {_NAME_CLASSES}, or choose "
            "another --label"
        )

    # A site that lists one class adds none, because that may be another code for a known class.
    versions = sorted(column.detailed.values(), key=lambda version: -len(version.values))
    listings = Counter[str]()
    add_classes(listings, [Counter(version.values) for version in versions if len(version.values) > 1])
    if not listings:
        listings.update(column.category.values)
    if len(listings) <= 1:
        raise OperatorError(
            f"fewer than two classes of {column.name} are frequent enough to be described; {_NAME_CLASSES}"
        )
    return order_classes(listings)


def _warnings(column: PooledColumn, classes: Sequence[str]) -> Iterator[str]:
    if sites := column.sites_with_more_values(len(classes)):
        yield (
            f"not all values of {column.name} are described at {format_names(sites)}. A site with a class besides "
            f"{format_names(classes)} can't run the study; ask, and {_NAME_CLASSES}."
        )
