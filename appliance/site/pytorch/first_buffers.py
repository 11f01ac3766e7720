"""The values with which a site's buffers begin a study. No other site's values replace them in the first round."""

import contextlib
from pathlib import Path

import msgspec
import numpy as np

from appliance.aggregation.model_description import read_description
from appliance.aggregation.serialization import Arrays, network_arrays, serialize_arrays
from appliance.aggregation.withheld_buffers import find_withheld
from appliance.common.errors import OperatorError
from appliance.protocol.messages import CodeFailure
from appliance.site.buffer_checks import DifferingBufferError
from appliance.site.connection import RoundOverError
from appliance.site.pytorch.membership import Round
from appliance.site.work import Work
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory

_FILE = "first-buffers"
_MAGIC = b"p2pfl-node first buffers 1\n"


class FirstBuffers:
    """Compares the buffers once, and keeps them, because a restarted script may load trained ones from a checkpoint.

    Only rank 0 has works. Methods raise OperatorError.
    """

    def __init__(self) -> None:
        self._unsaved: Arrays | None = None
        self.are_in_use = False
        """Whether the latest work's model lacks buffers, so that it gets this site's."""

    def prepare(self, work: Work, round_: Round, directory: Path) -> None:
        """Let a work load its model. ``directory`` has the kept state."""
        self._unsaved = None
        base = work._read_base()
        withheld = find_withheld(base)
        self.are_in_use = bool(withheld)
        is_first_round = round_.trains and round_.number == 1
        if not withheld and not is_first_round:
            return

        kept = read_or_default(None, directory / _FILE, _MAGIC, _decode)
        if kept is not None:
            work._model.adopt_buffers(kept)
            return

        try:
            compared = work._model.compare_buffers(base)
        except DifferingBufferError as error:
            _report(work, error)
            raise
        if compared:
            self._unsaved = {name: compared[name] for name in withheld}

    def save(self, directory: Path) -> None:
        """Call it before training."""
        if self._unsaved is not None:
            prepare_directory(directory)
            write_checksummed(directory / _FILE, _MAGIC, serialize_arrays(self._unsaved))
            self._unsaved = None


def _decode(content: bytes | memoryview) -> Arrays:
    return {name: np.array(values) for name, values in network_arrays(content).items()}


def _report(work: Work, error: DifferingBufferError) -> None:
    """Fail the work, and tell the members which buffer differs. The starting site can't see that itself."""
    description = read_description(work._read_base())
    assert description is not None, "it has the buffer's check"  # noqa: S101 - otherwise a bug
    failure = CodeFailure(exception="ValueError", buffer=list(description.buffers).index(error.name))
    with contextlib.suppress(OperatorError, RoundOverError):
        work._site.ask("PUT", f"/v1/work/{work.number}/code-failure", msgspec.json.encode(failure))
        work.fail(error)
