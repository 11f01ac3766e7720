"""On-disk storage of a received update until its round closes. It stays encrypted, and is decrypted chunk by chunk."""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.lazy_arrays import StoredArray, Weights
from appliance.cluster.crypto.envelope.header import Header
from appliance.cluster.crypto.envelope.stream import PayloadReader
from appliance.common.errors import RemoteError, StateError
from appliance.common.zero_copy import BytesLike
from appliance.federation.sealed.compression import EncodedUpdate
from appliance.system.temp_files import SpoolFile


class SealedUpdate:
    """A validated update's envelope in a temporary file. Only its key and one cached chunk are held in memory."""

    def __init__(self, directory: Path, envelope: BytesLike, content_key: bytes, header: Header) -> None:
        """Write the envelope to a temporary file. Raises StateError."""
        self._directory = directory
        spool = SpoolFile(directory, len(envelope))
        spool.write(envelope)

        file = spool.buffer()
        self._file = file
        self._reader = PayloadReader(lambda start, stop: file[start:stop], len(file), content_key, header)

    def weights(self, encoded: EncodedUpdate, payload: bytes, base: Weights) -> Weights:
        """Return the update's weights, which are read lazily from the file until ``close``.

        Args:
            encoded: the parsed update, as views into ``payload``. Neither is retained.
            payload: the decrypted envelope.
            base: the round's base model. Ignored if the update is not compressed.
        """
        payload_address = _address(np.frombuffer(payload, np.uint8))

        def to_sealed_array(values: NDArray[Any]) -> StoredArray:
            start = _address(values) - payload_address
            stop = start + values.nbytes
            if start < 0 or stop > len(payload):
                raise AssertionError("the update is not a view into its envelope's payload")
            return StoredArray(read=self.read, start=start, count=values.size, dtype=values.dtype)

        return encoded.map_arrays(to_sealed_array).decode(base)

    def read(self, part: slice) -> bytes:
        """Decrypt a byte range of the payload. Raises StateError."""
        try:
            return self._reader.read(part.start, part.stop)
        except RemoteError:
            # It was authenticated on arrival, so the corruption is local.
            raise StateError(f"an update stored in {self._directory} is damaged: check the disk") from None

    def close(self) -> None:
        """Release the file. The update cannot be read afterwards."""
        self._file.close()


def _address(array: NDArray[Any]) -> int:
    """Return the memory address of the array's first byte."""
    return int(array.ctypes.data)
