"""What a study asks of a site's labels."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelQuery:
    """The options that select images' classes and patients, as in ``ImageOptions``.

    Attributes:
        classes: empty while a study is drafted.
        is_private: whether no row of a table may affect how another row is read.
        by_person: whether no person of the dataset's ``id`` may affect how the images of another are read.
    """

    classes: Sequence[str] = ()
    label: str | None = None
    group: str | None = None
    is_private: bool = False
    by_person: bool = False
