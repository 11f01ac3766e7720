"""A study's methods in plain words, for its page and its report: ``/v1/methods``."""

from msgspec import Struct

Fact = tuple[str, str]
"""A label and its text."""


class Predictor(Struct, frozen=True, kw_only=True):
    """An input of a tabular model. A text is empty if the study does not declare it.

    Attributes:
        values: a number's valid range, or a category's values.
        constraint: the direction of a monotone constraint.
        remarks: how the predictor is derived, and whether a site may lack it.
    """

    name: str
    type: str
    unit: str = ""
    values: str = ""
    constraint: str = ""
    remarks: str = ""


class Methods(Struct, frozen=True, kw_only=True):
    """What a study's settings say about its data, its model and its privacy. An analysis has only ``digests``.

    A report is published, so it names no file and no address, unless a script's arguments or a variant's options do.

    Attributes:
        chain: the earlier studies from which the model descends, and the sites that never trained it.
        variants: the studies among which the model may have been chosen.
        has_arguments: whether it has a script's arguments, or the settings in which variants differ.
    """

    cohort: list[Fact] = []
    split: list[Fact] = []
    predictors: list[Predictor] = []
    model: list[Fact] = []
    privacy: list[Fact] = []
    digests: list[Fact] = []
    chain: list[Fact] = []
    variants: list[Fact] = []
    software: list[Fact] = []
    has_arguments: bool = False
