"""The dry runs that a node asks of the built-in trainer, and their results."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from appliance.common.data_problems import ReadinessProblem
from appliance.protocol.study import Study

MAX_TEXT_LENGTH = 1000
MAX_WARNINGS = 30

_Text = Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)]


class DryRunResult(Struct, frozen=True, forbid_unknown_fields=True):
    """What a trainer has found. Only ``problem`` may leave the site.

    Attributes:
        state: ``partial`` if the order did not let the trainer load the data, and no failure is certain.
    """

    state: Literal["checking", "ready", "failed", "partial", "unknown"]
    reason: _Text = ""
    problem: ReadinessProblem | None = None
    warnings: Annotated[tuple[_Text, ...], Meta(max_length=MAX_WARNINGS)] = ()

    def encode(self) -> bytes:
        """Return the JSON for the node, with each text as one line within its limit."""
        warnings = tuple(_shorten(text) for text in self.warnings[:MAX_WARNINGS])
        return msgspec.json.encode(replace(self, reason=_shorten(self.reason), warnings=warnings))


class DryRunOrder(Struct, frozen=True, kw_only=True):
    """An approved study that this site has not worked on yet, or whose latest work has failed.

    Attributes:
        id: the study's ``start_id``.
        task, origins: as in ``WorkOrder``.
        loads_data: whether to run the task. Otherwise, the trainer checks only its settings and its packages.
        needs_result: whether the node lacks the result. Otherwise, the trainer repeats the run if its data changes.
        has_failed: whether the latest run has failed, so that the trainer also repeats it from time to time.
    """

    id: str
    study: Study
    task: str = ""
    origins: dict[str, bool] = {}
    loads_data: bool = True
    needs_result: bool = True
    has_failed: bool = False


def _shorten(text: str) -> str:
    line = " ".join(text.encode(errors="replace").decode().split())
    if len(line) <= MAX_TEXT_LENGTH:
        return line
    return line[: MAX_TEXT_LENGTH - 3] + "..."
