"""A model's schema: the names and the order of its inputs and outputs, stored in its safetensors metadata.

Models of equal shapes may still mean different things, so a study accepts an existing model only if the schemas agree.
"""

from collections.abc import Callable, Iterator, Sequence

import msgspec
from msgspec import Struct

from appliance.aggregation.serialization import MAX_METADATA_BYTES, Metadata, read_metadata
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.zero_copy import Buffer

SCHEMA_KEY = "schema"
_FORMAT = "p2pfl-node 1"
_MAX_LISTED = 8
_MAX_NAME_CHARACTERS = 60


class Schema(Struct, frozen=True, omit_defaults=True):
    """The names of a model's inputs and outputs. A custom task may leave any of them empty, which means unknown.

    Attributes:
        label: the target column of the task ``tabular``.
        numbers: the numeric features.
        categories: the categorical features, each with its values or its number of hash buckets.
        unlisted_buckets: the number of codes for the values that a category's list lacks.
        units: the unit of each column for which the study states one.
        derived: the definition of each feature or label that the study derives from other columns.
    """

    label: str = ""
    numbers: tuple[str, ...] = ()
    categories: dict[str, tuple[str, ...] | int] = {}
    classes: tuple[str, ...] = ()
    unlisted_buckets: int = 1
    units: dict[str, str] = {}
    derived: dict[str, str] = {}

    def to_metadata(self) -> Metadata:
        """Return the safetensors metadata, which is empty for an empty schema. Raises OperatorError."""
        if self == Schema():
            return {}

        fields = {"format": _FORMAT, **msgspec.to_builtins(self)}
        text = msgspec.json.encode(fields).decode()
        size_in_header = len(msgspec.json.encode(text))  # the header holds the text as a JSON string
        if size_in_header > MAX_METADATA_BYTES:
            max_kib = MAX_METADATA_BYTES // 1024
            raise OperatorError(f"the names of the task's classes and features exceed {max_kib} KiB; shorten them")
        return {SCHEMA_KEY: text}


def read_schema(model: Buffer) -> Schema | None:
    """Return a model's schema, or None if it has none. Raises RemoteError if the model or the schema is malformed."""
    text = read_metadata(model).get(SCHEMA_KEY, "")
    if _FORMAT not in text:  # other programs may use the same key
        return None
    try:
        return msgspec.json.decode(text, type=Schema)
    except (msgspec.MsgspecError, RecursionError):
        raise RemoteError("its schema can't be read") from None


def find_schema_difference(model: Schema, study: Schema) -> str:
    """Return the first difference between a model's schema and a study's, with a remedy; empty if they agree."""
    difference = next(_differences(model, study), "")
    return escape_unprintable(difference)


def _differences(model: Schema, study: Schema) -> Iterator[str]:
    """Yield a message for each difference. Tabular schemas ignore the case of names, and spaces around them."""
    are_tabular = bool(model.label and study.label)
    key: Callable[[str], str] = _fold_name if are_tabular else str
    if are_tabular and key(model.label) != key(study.label):
        yield f"the model predicts {model.label}, but the study's label is {study.label}"

    numbers_subject = "numbers" if are_tabular else "features"
    for subject, model_names, study_names in (
        ("classes", model.classes, study.classes),
        (numbers_subject, model.numbers, study.numbers),
        ("categories", list(model.categories), list(study.categories)),
    ):
        are_both_known = bool(model_names and study_names)
        if are_tabular or are_both_known:
            yield from _name_differences(subject, model_names, study_names, key)

    for column, study_values in zip(model.categories, study.categories.values(), strict=False):
        model_values = model.categories[column]
        if isinstance(model_values, tuple) and isinstance(study_values, tuple):
            yield from _name_differences(f"values of {column}", model_values, study_values, key)
        elif model_values != study_values:
            model_encoding = _describe_encoding(model_values)
            study_encoding = _describe_encoding(study_values)
            yield f"the model encodes {column} by {model_encoding}, but the study by {study_encoding}"

    if are_tabular and model.unlisted_buckets != study.unlisted_buckets:
        if model.unlisted_buckets == 1:
            remedy = "remove task.options.unlisted_buckets"
        else:
            remedy = f"set unlisted_buckets = {model.unlisted_buckets}"
        yield f"the model and the study encode unlisted category values differently; {remedy}"

    if are_tabular:
        for name in {**model.derived, **study.derived}:
            in_model = model.derived.get(name, "a column of the table")
            in_study = study.derived.get(name, "a column of the table")
            if key(in_model) != key(in_study):
                yield f"the model's {name} is {in_model}, but the study's is {in_study}; change task.options.derived"
        yield from _unit_differences(model, study)


def _unit_differences(model: Schema, study: Schema) -> Iterator[str]:
    """Yield a message for each unit of the model that the study does not state: the sites would not convert to it."""
    study_units = {_fold_name(column): unit for column, unit in study.units.items()}
    for column, unit in model.units.items():
        if study_units.get(_fold_name(column)) != unit:
            yield f'the model has {column} in {unit}, so the study must state expect.{column}.unit = "{unit}"'


def _fold_name(name: str) -> str:
    return name.strip().casefold()


def _name_differences(
    subject: str, model: Sequence[str], study: Sequence[str], key: Callable[[str], str]
) -> Iterator[str]:
    """Yield one message if two lists differ in their names or their order. Names with the same ``key`` are equal."""
    model_keys = [key(name) for name in model]
    study_keys = [key(name) for name in study]
    if model_keys == study_keys:
        return

    shared_keys = set(model_keys) & set(study_keys)
    problems = []
    if only_model := [name for name in model if key(name) not in shared_keys]:
        problems.append(f"only the model has {_format_names(only_model)}")
    if only_study := [name for name in study if key(name) not in shared_keys]:
        problems.append(f"only the study has {_format_names(only_study)}")
    if not problems and len(model) != len(study):
        problems.append("a name is repeated")
    if problems:
        details = "; ".join(problems)
        yield f"the {subject} differ: {details}"
        return

    start = 0
    if len(model) > _MAX_LISTED:  # a long list is shown from its first difference
        while model_keys[start] == study_keys[start]:
            start += 1
    position = f"from position {start + 1}, " if start else ""
    yield (
        f"the {subject} are in another order: {position}the model has {_format_names(model[start:])}, "
        f"but the study has {_format_names(study[start:])}; use the model's order"
    )


def _describe_encoding(vocabulary: tuple[str, ...] | int) -> str:
    if isinstance(vocabulary, int):
        return f"{vocabulary} hash buckets"
    return f"the values {_format_names(vocabulary)}"


def _format_names(names: Sequence[str]) -> str:
    shown = [name[:_MAX_NAME_CHARACTERS] for name in names[:_MAX_LISTED]]
    if len(names) > _MAX_LISTED:
        shown.append("...")
    listing = ", ".join(shown)
    return f"[{listing}]"
