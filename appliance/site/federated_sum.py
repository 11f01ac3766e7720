"""``federated_sum``, with which a script adds arrays over the sites before its loop."""

import contextlib
import os
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.site.client import RESPONSE_TIMEOUT_S, SITE_VARIABLE
from appliance.site.connection import Connection
from appliance.site.mapped_file import CHECKPOINTS_VARIABLE, DEFAULT_CHECKPOINTS
from appliance.site.order_source import STUDY_VARIABLE
from appliance.site.own_model import KEPT_STATE_VARIABLE
from appliance.site.summed_arrays import SummedArrays
from appliance.site.summing import Summing
from appliance.system.private_process import is_private_process


def federated_sum(**values: Any) -> dict[str, Any]:
    """Add numbers, arrays or tensors over the study's training sites, and return their totals by the same names.

    ```python
    totals = federated_sum(count=len(x), total=x.sum(0))
    mean = totals["total"] / totals["count"]
    ```

    Call it before the loop, in the same order and with the same names and shapes at every site. It blocks until all
    training sites have contributed. The sums are exact and masked: all members get the totals, and nobody gets a
    site's values. The study records the totals, so every later run of the script gets the same. Outside a study, and
    in ``check``, the totals are this site's own values. See docs/reference/training-programs.md#sums-before-the-loop.

    Args:
        values: This site's values. With several processes, those of rank 0 count.

    Returns:
        A tensor for a tensor, on its device, a pandas object for a pandas object, a Python number for a number, and
        otherwise an array of int64 or float64.

    Raises:
        OperatorError: A value is not finite, the call is not the study's, or the study is private.
    """
    if is_private_process():
        raise OperatorError(
            "federated_sum is not available in a private study, because its totals have no noise",
            remedy="use public constants instead",
        )

    socket = os.environ.get(SITE_VARIABLE)
    study, _, digest = os.environ.get(STUDY_VARIABLE, "").partition("@")
    if not socket:
        return SummedArrays(1, values).own_values()
    if not study:
        raise OperatorError(f"federated_sum needs the name of the study at {socket}: set {STUDY_VARIABLE}")

    directory = os.environ.get(KEPT_STATE_VARIABLE) or os.environ.get(CHECKPOINTS_VARIABLE) or DEFAULT_CHECKPOINTS
    connection = Connection(Path(socket), RESPONSE_TIMEOUT_S, is_trainer=bool(digest))
    with contextlib.closing(connection):
        return Summing(connection, study, digest, Path(directory)).add(values)
