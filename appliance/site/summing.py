"""A script's side of the sums that precede its study's training."""

import contextlib
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from appliance.aggregation.exact_sums import encode_result
from appliance.aggregation.serialization import serialize
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.protocol.model_metadata import INITIAL_MODEL
from appliance.protocol.transcript import Transcript
from appliance.site.connection import RETRY_S, Connection, RoundOverError
from appliance.site.script_sums import ScriptSums
from appliance.site.summed_arrays import SummedArrays
from appliance.site.work import Result, Work, send_result
from appliance.system.files import prepare_directory, read_if_exists, write_atomically

_POLL_TIMEOUT_S = 0.2
"""Short, because no work order tells a script that the totals have arrived."""
_NO_RESULT = b"{}"
_CHANGED_SUMS = "an amendment can't change what is summed, because the study keeps its totals"
_NEW_STUDY = "keep the calls of federated_sum and their rows as they were, or start a new study"


class Calls:
    """The number of this process's calls of ``federated_sum`` that have returned a study's totals."""

    count = 0


class Summing:
    """Gets the totals of a script's calls from its node, and contributes to those that the study lacks.

    Args:
        digest: the study's digest, if the trainer has started the script.
        directory: where this site's own values are kept.
    """

    def __init__(self, node: Connection, study: str, digest: str, directory: Path) -> None:
        self._node = node
        self._study = study
        self._digest = digest
        self._directory = directory

    def add(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Block until the study has the totals of the script's next call, and return them. Raises OperatorError."""
        arrays = SummedArrays(Calls.count + 1, values)
        totals = self._node.wait_for(lambda: self._try(arrays))
        Calls.count += 1
        return totals

    def _try(self, arrays: SummedArrays) -> dict[str, Any] | None:
        sums = fetch_sums(self._node, self._study)
        if sums.state == "own":
            return arrays.own_values()
        if sums.state == "undeclared":
            raise _undeclared_error(self._study)

        transcript = _read_transcript(self._node, sums.transcript)
        if transcript is not None and arrays.number <= len(transcript.sums):
            return self._replay(arrays, sums, transcript)
        if transcript is not None and sums.state == "recorded":
            problem = f"this is call {arrays.number} of federated_sum, but the study has summed {len(transcript.sums)}"
            raise _mismatch_error(problem, sums)

        if _is_first_rank():
            self._contribute(arrays)
        else:
            time.sleep(RETRY_S)
        return None

    def _contribute(self, arrays: SummedArrays) -> None:
        """Poll once, and answer a work order that asks for this sum."""
        study = None if self._digest else self._study  # as in ``OrderSource.poll``
        order = self._node.poll(study, _POLL_TIMEOUT_S, digest=self._digest)
        if order is None:
            self._require_unfinished()
            return
        if not order["study"]["task"].get("sums"):
            raise _undeclared_error(self._study)
        if not order.get("is_summing"):  # the totals are on their way to this node
            time.sleep(RETRY_S)
            return

        if order["kind"] == INITIAL_MODEL:
            _submit(self._node, order, serialize({}, ()))
            return
        transcript = _read_transcript(self._node, order["base"])
        if transcript is not None and len(transcript.sums) == arrays.number - 1:
            contribution = arrays.contribution(transcript)
            self._keep(arrays)
            _submit(self._node, order, contribution.encode())
        elif transcript is not None and len(transcript.sums) < arrays.number:
            raise OperatorError(f"the study {self._study} has restarted its sums", remedy="start this script again")

    def _require_unfinished(self) -> None:
        states = self._node.site_info()["studies"] or {}
        if states.get(self._study) == "finished" and fetch_sums(self._node, self._study).state == "summing":
            raise OperatorError(
                f"the study {self._study} has ended before its sums did",
                remedy=f"see p2pfl-node study show {self._study}",
            )

    def _replay(self, arrays: SummedArrays, sums: ScriptSums, transcript: Transcript) -> dict[str, Any]:
        totals = transcript.sums[arrays.number - 1]
        if totals.question != arrays.digest:
            problem = f"call {arrays.number} of federated_sum has {arrays.description}, but the study has {totals.call}"
            if arrays.description == totals.call:
                problem = f"call {arrays.number} of federated_sum has other labels than the study"
            raise _mismatch_error(problem, sums)

        if _is_first_rank():
            self._compare_with_kept(arrays, sums)
        return arrays.read_totals(totals)

    def _compare_with_kept(self, arrays: SummedArrays, sums: ScriptSums) -> None:
        """Raise OperatorError if this site's values have changed where they must not, or else keep them."""
        kept = read_if_exists(self._path(arrays))
        changed = "" if kept is None else arrays.find_changed(kept)
        subject = f"this site's {changed} in call {arrays.number} of federated_sum"
        if sums.tries_amendment and kept is None:
            raise OperatorError(
                f"{_CHANGED_SUMS}, and this site has no record of its own values to compare",
                remedy="amend at a site that has run the script",
            )
        if sums.tries_amendment and changed:
            raise OperatorError(
                f"{_CHANGED_SUMS}, but {subject} differs from that of the script's last run",
                remedy=f"{_NEW_STUDY}. If only the dataset has changed, let the study train a round on it first",
            )
        if sums.state == "summing" and changed:
            raise OperatorError(
                f"{subject} has changed since it was summed, so the later sums would describe other rows",
                remedy="restore the dataset, or stop the study. A random split needs a seed",
            )
        if sums.state == "recorded" and not sums.tries_amendment:
            self._keep(arrays)

    def _keep(self, arrays: SummedArrays) -> None:
        prepare_directory(self._directory)
        write_atomically(self._path(arrays), arrays.encode_values())

    def _path(self, arrays: SummedArrays) -> Path:
        return self._directory / f"{self._study}.sum-{arrays.number}"


def fetch_sums(node: Connection, study: str) -> ScriptSums:
    return msgspec.json.decode(node.ask("GET", f"/v1/studies/{study}/sums"), type=ScriptSums)


def end_sums(node: Connection, order: Mapping[str, Any]) -> None:
    """Answer a summing study's work order, for a script that has reached its loop and so has no further sum."""
    if order["kind"] == INITIAL_MODEL:
        _submit(node, order, serialize({}, ()))
        return

    transcript = _read_transcript(node, order["base"])
    if transcript is None:
        return
    if len(transcript.sums) == Calls.count:
        _submit(node, order, encode_result(_NO_RESULT).encode())
        return

    error = OperatorError(
        f"the script has reached its loop after {Calls.count} calls of federated_sum, but the study has summed "
        f"{len(transcript.sums)}",
        remedy="make the same calls in every run",
    )
    Work(node, order).fail(error)
    raise error


def require_all_sums(node: Connection, order: Mapping[str, Any]) -> None:
    """Raise OperatorError if an amended script has dropped a call of ``federated_sum``."""
    sums = fetch_sums(node, order["study"]["name"])
    transcript = _read_transcript(node, sums.transcript)
    if transcript is not None and Calls.count < len(transcript.sums):
        problem = f"it calls federated_sum {Calls.count} times, instead of {len(transcript.sums)}"
        error = _mismatch_error(problem, sums)
        Work(node, order).fail(error)
        raise error


def _read_transcript(node: Connection, digest: str | None) -> Transcript | None:
    """Return None if there is no digest, or the node has just dropped that version."""
    if digest is None:
        return None
    try:
        content = node.model(digest)
    except NodeGoneError:
        raise
    except OperatorError:
        time.sleep(RETRY_S)
        return None
    return Transcript.decode(content)


def _submit(node: Connection, order: Mapping[str, Any], content: bytes) -> None:
    with contextlib.suppress(RoundOverError):  # the node asks again if it needs to
        send_result(node, order["number"], Result(weights=content))


def _is_first_rank() -> bool:
    """Return whether this process talks to the node. A script may sum before it has a process group."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return bool(distributed.get_rank() == 0)
    return all(os.environ.get(name, "0") == "0" for name in ("RANK", "LOCAL_RANK"))


def _undeclared_error(study: str) -> OperatorError:
    return OperatorError(
        f"the script calls federated_sum, but the study {study} does not declare that",
        remedy="write a new study with study new, or with sums = true under [task]",
    )


def _mismatch_error(problem: str, sums: ScriptSums) -> OperatorError:
    if sums.tries_amendment:
        return OperatorError(f"{_CHANGED_SUMS}: {problem}", remedy=_NEW_STUDY)
    return OperatorError(problem, remedy="make the same calls at every site and in every run, before the loop")
