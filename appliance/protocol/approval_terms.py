"""What a site's decision on a study may carry besides yes or no: a note, variants, and a repeated sum."""

from typing import Annotated

from msgspec import Meta, Struct

from appliance.common.ids import Digest, StudyName

MAX_NOTE_CHARS = 300
MAX_VARIANTS = 100
MAX_ALLOWED_ARGUMENTS = 8
MAX_ALLOWED_VALUES = 16
MAX_ARGUMENT_CHARS = 64

Note = Annotated[str, Meta(min_length=1, max_length=MAX_NOTE_CHARS)]
VariantCount = Annotated[int, Meta(ge=0, le=MAX_VARIANTS)]

_ArgumentName = Annotated[str, Meta(max_length=MAX_ARGUMENT_CHARS, pattern=r"^[-+]{0,2}[A-Za-z_][A-Za-z0-9_./-]*\Z")]
# Printable ASCII without spaces and commas, so that a list reads the same wherever it is shown.
_ArgumentValue = Annotated[str, Meta(max_length=MAX_ARGUMENT_CHARS, pattern=r"^[!-+\--~]+\Z")]
_ArgumentValues = Annotated[tuple[_ArgumentValue, ...], Meta(min_length=1, max_length=MAX_ALLOWED_VALUES)]
AllowedArguments = Annotated[dict[_ArgumentName, _ArgumentValues], Meta(max_length=MAX_ALLOWED_ARGUMENTS)]
"""The values that variants may give a script's arguments, by the argument's name, such as ``--lr``."""


class Original(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The study whose approval covers a variant."""

    study: StudyName
    digest: Digest


class ApprovalTerms(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The terms of one site's decision on a study.

    Attributes:
        note: the operator's comment on the decision.
        variants: the number of the study's variants that the approval covers in total.
        variants_used: the number of variants that the site has approved so far. It never decreases.
        variant_of: set if the site has approved the study only as a variant. It outlasts a refusal, because the study
            must not continue without the site.
        allowed_arguments: the values that the site has last allowed for the variants of a script.
        allows_repeat: whether the study's sums may differ from earlier ones by only this site.
    """

    note: str = ""
    variants: int = 0
    variants_used: int = 0
    variant_of: Original | None = None
    allowed_arguments: AllowedArguments = {}
    allows_repeat: bool = False
