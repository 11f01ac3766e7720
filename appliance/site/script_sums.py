"""What a node tells a script about the totals of ``federated_sum``."""

from typing import Literal

from msgspec import Struct

from appliance.common.ids import Digest


class ScriptSums(Struct, frozen=True):
    """The response of ``GET /v1/studies/NAME/sums``.

    Attributes:
        state: ``own`` if the script runs at one site, ``undeclared`` if the study lacks ``task.sums``, ``summing``
            while the sites add, and ``recorded`` afterwards. ``unknown`` until the node has the study and its totals.
        transcript: the digest of the totals so far, for ``GET /v1/models/DIGEST``.
        tries_amendment: whether the script only tries an amendment that is not in effect yet.
    """

    state: Literal["unknown", "own", "undeclared", "summing", "recorded"] = "unknown"
    transcript: Digest | None = None
    tries_amendment: bool = False
