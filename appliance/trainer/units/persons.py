"""Groups records by the dataset's ``id``."""

from collections.abc import Sequence

from appliance.tables.value_matching import canonical_spelling, is_missing, normalize_value

LEFT_OUT_WARNING = "records without a value in the dataset's id belong to no person, and are left out"


def spell_persons(ids: Sequence[str]) -> list[str]:
    """Return each identifier in the same spelling for every file format; empty for a missing one."""
    spellings = {}
    for text in set(ids):
        value = normalize_value(text)
        spellings[text] = "" if is_missing(value) else canonical_spelling(value)
    return [spellings[text] for text in ids]
