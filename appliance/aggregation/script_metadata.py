"""What ``federate`` records about the starting site's script in a study's initial model. All members can read it."""

import hashlib
import json
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from appliance.aggregation.serialization import Metadata
from appliance.common.errors import OperatorError, RemoteError

SCRIPT_EPOCHS_KEY = "script_epochs"
"""The script's own number of epochs, or 0. Models that release 0.7 stored have only this key."""
_SCRIPT_KEY = "script"
_FORMAT = "p2pfl script 1"

DEFAULT_STEP_ROUNDS = 20
"""The rounds of a script that counts steps, if nobody has chosen their number."""


class ScriptMetadata(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The starting site's arguments to ``federate``, in the study's first revision.

    Attributes:
        first_epoch: the number of the study's first epoch; None if release 0.7 has started the study.
        personal_epochs: how many of the last ``epochs`` each site trains by itself.
        counts_steps: whether the script counts steps. Their number is not recorded, because it can reveal the rows.
        local: the entries of ``local``.
        same: the digest of each value of ``same``.
        labels: the digest of a Hugging Face model's ``label2id``; empty if there is none.
        ranges: the names of each minimum that begins at +inf, and of its maximum at -inf. Until training sets them,
            a model has zeros in their place.
    """

    format: str = ""
    epochs: Annotated[int, Meta(ge=0)] = 0
    first_epoch: int | None = None
    counts_steps: bool = False
    local: tuple[str, ...] = ()
    same: dict[str, str] = {}
    labels: str = ""
    personal_epochs: Annotated[int, Meta(ge=0)] = 0
    ranges: tuple[tuple[str, str], ...] = ()

    @property
    def shared_epochs(self) -> int:
        """The epochs that the study's rounds should train."""
        return max(0, self.epochs - self.personal_epochs)

    def encode(self) -> Metadata:
        content = msgspec.json.encode(msgspec.structs.replace(self, format=_FORMAT, epochs=0))
        return {SCRIPT_EPOCHS_KEY: str(self.epochs), _SCRIPT_KEY: content.decode()}

    @classmethod
    def decode(cls, metadata: Mapping[str, str]) -> "ScriptMetadata":
        """Return the defaults for a model of another program. Raises RemoteError."""
        text = metadata.get(_SCRIPT_KEY, "")
        try:
            epochs = int(metadata.get(SCRIPT_EPOCHS_KEY, "0"))
            if _FORMAT not in text:  # other programs may use the same key
                return cls(epochs=epochs)
            return msgspec.structs.replace(msgspec.json.decode(text, type=cls), epochs=epochs)
        except (ValueError, RecursionError):
            raise RemoteError("the model's record of its script can't be read") from None

    def require_same(self, study: "ScriptMetadata") -> None:
        """Raise OperatorError if a value of ``same`` differs from that of the site that started the study."""
        differing = [key for key, digest in self.same.items() if study.same.get(key, digest) != digest]
        if differing:
            raise OperatorError(
                f"this site's {', '.join(differing)} in same= differs from that of the site that started the study; "
                "compare the values with that site, including their order and spelling"
            )

    def require_continuation(self, study: "ScriptMetadata") -> None:
        """Raise OperatorError if an amended script contradicts the script that started the study."""
        if not self.format or not study.format:  # one of the programs does not use ``federate``
            return

        differing = [key for key, digest in self.same.items() if study.same.get(key, digest) != digest]
        if differing:
            change = f"has another {', '.join(differing)} in same="
        elif self.counts_steps != study.counts_steps:
            change = "counts steps instead of epochs" if self.counts_steps else "counts epochs instead of steps"
        elif self.first_epoch != study.first_epoch:
            change = f"begins with epoch {self.first_epoch} instead of {study.first_epoch}"
        else:
            return
        raise OperatorError(
            f"the amended script {change}, so it can't continue the study",
            remedy="undo that change, or start a new study from this one's model",
        )


def digest_value(name: str, value: object) -> str:
    """Return a digest that is equal for equal values. ``name`` is for an error. Raises OperatorError."""
    text = json.dumps(_to_plain(name, value))
    return hashlib.sha256(text.encode()).hexdigest()


def _to_plain(name: str, value: Any) -> object:
    """Return a value for JSON. A list equals a tuple or an array of the same items, and 1 equals 1.0."""
    if hasattr(value, "tolist"):  # NumPy, PyTorch and pandas
        value = value.tolist()

    if isinstance(value, float) and value.is_integer():
        return int(value)
    if value is None or isinstance(value, int | float | str):
        return value
    if hasattr(value, "__fspath__"):
        return str(value)
    if isinstance(value, list | tuple | range):
        return [_to_plain(name, item) for item in value]
    if isinstance(value, Mapping):
        return {"items": sorted(json.dumps(_to_plain(name, item)) for item in value.items())}
    if isinstance(value, set | frozenset):
        return {"set": sorted(json.dumps(_to_plain(name, item)) for item in value)}
    raise OperatorError(
        f"{name} has a {type(value).__name__}, which sites can't compare",
        remedy="give numbers, texts, arrays, lists, sets or dictionaries",
    )
