"""Validates the ``task.options`` of ``statistics``."""

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta, field
from msgspec.structs import replace

from appliance.analysis.statistics.conditions import (
    Condition,
    Range,
    bounds_of,
    format_value,
    is_value_list,
    parse_conditions,
    to_number,
)
from appliance.analysis.statistics.derived import Derived
from appliance.analysis.statistics.methods import (
    COLUMN_KEYS,
    METHODS,
    Cox,
    Logistic,
    Method,
    Regression,
    Survival,
    table_names,
)
from appliance.analysis.statistics.options import Options
from appliance.analysis.versions import VERSION
from appliance.common.config_errors import format_validation_error
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Section

MAX_COLUMNS, MAX_VALUES, MAX_ANALYSES, MAX_COEFFICIENTS, MAX_GROUPS, MAX_STEPS = 100, 100, 20, 100, 20, 40_000
_VERSION_1_KEYS = {"method", "name", "by", "time", "event", "step", "until", "terms", "outcome", "by_site"}
T = TypeVar("T")


class _Content(Section, frozen=True):
    analyses: Annotated[list[Any], Meta(min_length=1, max_length=MAX_ANALYSES)]
    numbers: Annotated[list[str], Meta(max_length=MAX_COLUMNS)] = field(default_factory=list)
    categories: dict[str, Any] = field(default_factory=dict)
    where: dict[str, Any] = field(default_factory=dict)
    derived: dict[str, Any] = field(default_factory=dict)
    labels: dict[str, Any] = field(default_factory=dict)


def parse_options(options: Mapping[str, object], version: int = VERSION) -> Options:
    """Validate the options and return them as ``Options``. Raises OperatorError."""
    content = _convert(options, _Content, "")
    analyses, seen = [], Counter[str]()
    for index, entry in enumerate(content.analyses):
        method = entry.get("method") if isinstance(entry, Mapping) else None
        if not isinstance(method, str) or method not in METHODS:
            raise _error(f"analyses[{index}].method: must be one of {', '.join(METHODS)}")
        analysis = _convert(entry, METHODS[method], f"analyses[{index}].")
        if not analysis.name:
            seen[method] += 1
            analysis = replace(analysis, name=method + (f"-{seen[method]}" if seen[method] > 1 else ""))
        analyses.append(replace(analysis, where=_conditions(analysis.where, f"analyses[{index}].")))
    categories, where = dict(sorted(content.categories.items())), _conditions(content.where, "")
    parsed = _add_derived(Options(content.numbers, categories, where, analyses, {}, content.labels, version), content)
    _require_none(_errors(parsed))
    return parsed


def version_2_keys(options: Mapping[str, Any]) -> list[str]:
    """Return the parts of valid options that the trainers of version 0.3 can't read."""
    parsed = parse_options(options)
    keys = [key for key in ("derived", "labels") if key in options]
    for column, condition in parsed.where.items():
        is_date = column in parsed.numbers and any(isinstance(each, str) for each in bounds_of(condition))
        keys += [f"where.{column}, with a date,"] * is_date
    for column, values in parsed.categories.items():
        is_cased = _duplicates([format_value(each).strip().casefold() for each in values])
        keys += [f"categories.{column}, whose values differ only in case,"] * bool(is_cased)
    for index, (entry, analysis) in enumerate(zip(options["analyses"], parsed.analyses, strict=True)):
        own = sorted(entry.keys() - (_VERSION_1_KEYS - {"by"} if isinstance(analysis, Regression) else _VERSION_1_KEYS))
        own += ["terms, with an interaction,"] * any(term not in parsed for term in entry.get("terms", ()))
        keys += [f"analyses[{index}].{key}" for key in own]
    return [*map(escape_unprintable, keys)]


def _error(problem: str) -> OperatorError:
    return OperatorError(f"task.options.{escape_unprintable(problem)}")


def _require_none(errors: Iterator[str], prefix: str = "") -> None:
    """Each check relies on those before it, so only the first error may be taken."""
    if problem := next(errors, ""):
        raise _error(prefix + problem)


def _convert(content: Mapping[str, object], target: type[T], prefix: str) -> T:
    for key in ("numbers", "terms"):
        names = content.get(key)
        if isinstance(names, list) and not all(isinstance(name, str) for name in names):
            raise _error(f"{prefix}{key}: must be a list of quoted column names")
    try:
        return msgspec.convert(content, target)
    except msgspec.ValidationError as error:
        raise _error(prefix + format_validation_error(error, content, target)) from None


def _conditions(where: Mapping[str, Any], prefix: str) -> dict[str, Condition]:
    try:
        return parse_conditions(where)
    except ValueError as error:
        raise _error(f"{prefix}{error}") from None


def _duplicates(items: list[T]) -> list[T]:
    return [item for item, count in Counter(items).items() if count > 1]


def _add_derived(options: Options, content: _Content) -> Options:
    _require_none(_column_errors(options))
    derived, levels = {}, {column: options.levels(column) for column in options.categories}
    for name, entry in sorted(content.derived.items()):
        if name in options or not isinstance(entry, Mapping):
            raise _error(f'derived.{name}: must be a new name, with a table such as {{ of = "age", per = 10 }}')
        derived[name] = _convert(entry, Derived, f"derived.{name}.")
        _require_none(derived[name].errors(options.numbers, levels), f"derived.{name}.")
    numbers = options.numbers + [name for name, each in derived.items() if not each.values]
    categories = options.categories | {name: each.values for name, each in derived.items() if each.values}
    return replace(options, numbers=numbers, categories=categories, derived=derived)


def _column_errors(options: Options) -> Iterator[str]:
    columns = [*options.numbers, *options.categories]
    if not 0 < len(columns) <= MAX_COLUMNS or not all(columns):
        yield f"numbers: together with categories and derived, it must name 1 to {MAX_COLUMNS} columns"
    for column in _duplicates(columns):
        yield f"numbers: {column} is listed twice in numbers and categories"
    for column, values in options.categories.items():
        key = f"{'derived' if column in options.derived else 'categories'}.{column}"
        if not is_value_list(values) or len(values) > MAX_VALUES:
            yield f'{key}: must list 1 to {MAX_VALUES} values, such as [0, 1] or ["no", "yes"]'
        for value in _duplicates(values) or _duplicates([format_value(each).strip() for each in values]):
            yield f"{key}: {value} is listed twice"


def _errors(options: Options) -> Iterator[str]:
    yield from _column_errors(options)
    yield from _where_errors(options.where, options)
    known = {*options.numbers, *options.categories}
    known |= {f"{column}={format_value(value)}" for column, values in options.categories.items() for value in values}
    for key, text in options.captions.items():
        if key not in known or not isinstance(text, str):
            yield f'labels.{key}: must give a text to a column or a value, as in "sex=1" = "Male"'
    names, steps = set[str](), 0
    for index, analysis in enumerate(options.analyses):
        for name in table_names(analysis):
            if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", name) or name.lower() in names:
                yield f"analyses[{index}].name: must be unique, and consist of up to 64 letters, digits, - and _"
            names.add(name.lower())
        own = options.restricted(analysis.where)
        for errors in (
            _where_errors(analysis.where, options),
            _key_errors(analysis, own),
            _method_errors(analysis, own),
        ):
            yield from (f"analyses[{index}].{problem}" for problem in errors)
        if isinstance(analysis, Survival):
            steps += analysis.steps * (len(own.levels(analysis.by)) if analysis.by else 1)
            if steps > MAX_STEPS:
                yield f"analyses[{index}].step: all curves have more than {MAX_STEPS:,} steps; use a longer step"


def _where_errors(where: Mapping[str, Condition], options: Options) -> Iterator[str]:
    for column, condition in where.items():
        if column not in options:
            yield f"where.{column}: is not declared; add it to numbers or categories"
        elif column in options.numbers:
            if any(math.isnan(to_number(each)) for each in bounds_of(condition)):
                yield f"where.{column}: must list numbers or dates, because the column is in numbers"
        elif isinstance(condition, Range) or any(value not in options.categories[column] for value in condition):
            yield f"where.{column}: must list values of categories.{column}"
        elif not options.restricted({column: condition}).levels(column):
            yield f"where.{column}: lists no value that the study's own where selects"


def _key_errors(analysis: Method, options: Options) -> Iterator[str]:
    named = [(key, getattr(analysis, key, None)) for key in COLUMN_KEYS]
    named += [("terms", term) for term in getattr(analysis, "terms", ()) if len(options.factors(term)) == 1]
    named += [("variables", column) for column in getattr(analysis, "variables", None) or ()]
    seen = set[str]()
    for key, column in (*named, *(("require", column) for column in analysis.require)):
        if column is None:
            continue
        levels = len(options.levels(column)) if column in options.categories else 0
        if column not in options:
            yield f"{key}: {column} is not declared; add it to numbers or categories"
        elif column in seen and key != "require":
            yield f"{key}: {column} is used twice in this analysis"
        elif key == "event" or (key == "outcome" and isinstance(analysis, Logistic)):
            if levels != 2:
                yield f"{key}: {column} must be in categories with two values, of which the second is the event"
        elif key in {"outcome", "time", "exposure", "weights"} and levels:
            yield f"{key}: {column} must be in numbers"
        elif key == "by" and not 0 < levels <= MAX_GROUPS:
            yield f"by: {column} must be in categories, with at most {MAX_GROUPS} values"
        elif key == "terms" and levels == 1:
            yield f"terms: {column} has only one value in the selected rows; remove it"
        seen.add(column)


def _method_errors(analysis: Method, options: Options) -> Iterator[str]:
    if isinstance(analysis, Regression):
        pairs = [factors for term in analysis.terms if len(factors := options.factors(term)) > 1]
        for pair in pairs:
            if not {*pair} <= {*analysis.terms}:
                yield f"terms: {':'.join(pair)} needs {' and '.join(pair)} as terms too"
            if pair[0] == pair[1] or [*map(set, pairs)].count({*pair}) > 1:
                yield f"terms: {':'.join(pair)} is used twice in this analysis"
        if len(options.coefficients(analysis.terms)) > MAX_COEFFICIENTS:
            yield f"terms: need more than {MAX_COEFFICIENTS} coefficients; use fewer terms or category values"
    if isinstance(analysis, Cox) and analysis.ph_test and analysis.weights:
        yield "ph_test: is not available with weights"
    if isinstance(analysis, Survival):
        if analysis.step > analysis.until:
            yield "step: is greater than until"
        if max(analysis.times, default=0) > analysis.until:
            yield "times: has a time after until"
