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


class Schema(Struct, frozen=True, omit_defaults=True):
    """The names of a model's inputs and outputs. A custom task may leave any of them empty, which means unknown.

    Attributes:
        label: the target column of the task ``tabular``.
        numbers: the numeric features.
        categories: the categorical features, each with its values or its number of hash buckets.
        unlisted_buckets: the number of codes for the values that a category's list lacks.
    """

    label: str = ""
    numbers: tuple[str, ...] = ()
    categories: dict[str, tuple[str, ...] | int] = {}
    classes: tuple[str, ...] = ()
    unlisted_buckets: int = 1

    def to_metadata(self) -> Metadata:
        """Return the safetensors metadata, which is empty for an empty schema. Raises OperatorError."""
        if self == Schema():
            return {}
        text = msgspec.json.encode({"format": _FORMAT, **msgspec.to_builtins(self)}).decode()
        if len(msgspec.json.encode(text)) > MAX_METADATA_BYTES:
            raise OperatorError(
                f"the names of the task's classes and features exceed {MAX_METADATA_BYTES // 1024} KiB; shorten them"
            )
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
    return escape_unprintable(next(_differences(model, study), ""))


def _differences(model: Schema, study: Schema) -> Iterator[str]:
    are_tabular = bool(model.label and study.label)
    key: Callable[[str], str] = (lambda name: name.strip().casefold()) if are_tabular else str
    if are_tabular and key(model.label) != key(study.label):
        yield f"the model predicts {model.label}, but the study's label is {study.label}"
    for subject, ours, theirs in (
        ("classes", model.classes, study.classes),
        ("numbers" if are_tabular else "features", model.numbers, study.numbers),
        ("categories", [*model.categories], [*study.categories]),
    ):
        if are_tabular or (ours and theirs):
            yield from _name_differences(subject, ours, theirs, key)
    for (column, expected), found in zip(model.categories.items(), study.categories.values(), strict=False):
        if isinstance(expected, tuple) and isinstance(found, tuple):
            yield from _name_differences(f"values of {column}", expected, found, key)
        elif expected != found:
            yield f"the model encodes {column} by {_encoding(expected)}, but the study by {_encoding(found)}"
    if are_tabular and (buckets := model.unlisted_buckets) != study.unlisted_buckets:
        remedy = "remove task.options.unlisted_buckets" if buckets == 1 else f"set unlisted_buckets = {buckets}"
        yield f"the model and the study encode unlisted category values differently; {remedy}"


def _name_differences(
    subject: str, model: Sequence[str], study: Sequence[str], key: Callable[[str], str]
) -> Iterator[str]:
    model_keys, study_keys = [*map(key, model)], [*map(key, study)]
    if model_keys == study_keys:
        return
    only_model, only_study = (
        [name for name in names if key(name) not in others]
        for names, others in ((model, {*study_keys}), (study, {*model_keys}))
    )
    if only_model or only_study or len(model) != len(study):
        parts = [
            f"only the {side} has {_format(names)}"
            for side, names in (("model", only_model), ("study", only_study))
            if names
        ]
        yield f"the {subject} differ: {'; '.join(parts) or 'a name is repeated'}"
        return
    first = next(index for index, pair in enumerate(zip(model_keys, study_keys, strict=True)) if pair[0] != pair[1])
    start = first if len(model) > _MAX_LISTED else 0
    position = f"from position {start + 1}, " if start else ""
    yield (
        f"the {subject} are in another order: {position}the model has {_format(model[start:])}, but the study has "
        f"{_format(study[start:])}; use the model's order"
    )


def _encoding(vocabulary: tuple[str, ...] | int) -> str:
    return f"{vocabulary} hash buckets" if isinstance(vocabulary, int) else f"the values {_format(vocabulary)}"


def _format(names: Sequence[str]) -> str:
    more = ["..."] if len(names) > _MAX_LISTED else []
    return f"[{', '.join([*(name[:60] for name in names[:_MAX_LISTED]), *more])}]"
