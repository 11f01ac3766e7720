"""Keys that identify a site's samples across studies. They derive from the data, so they never leave the site.

The keys are stored, so the hash functions are part of a format.
"""

import hashlib
import math
from collections.abc import Iterable

import numpy as np
import torch

from appliance.tensors.nested_tensors import tensors_in
from appliance.trainer.datasets.sample_count import count_samples
from appliance.trainer.evaluation.key_arrays import Keys
from appliance.trainer.task import Rows, Samples, Task

"""One key for each sample. Equal samples have equal keys."""
_KEY_BYTES = 8
_MAX_ROW_BYTES = 4096
"""Larger samples are digested first, because the multilinear hash needs a factor for each byte."""


def find_keys(task: Task, dataset: Rows) -> Keys | None:
    """Return the keys of one of a task's datasets, or None if its samples can't be identified."""
    ids = task.sample_ids(dataset)
    if ids is not None:
        keys = id_keys(ids)
        samples = count_samples(dataset)
        if len(keys) != samples:
            raise ValueError(f"sample_ids returns {len(keys)} IDs for {samples} samples")
        return keys
    return content_keys(dataset) if isinstance(dataset, Samples) else None


def id_keys(ids: Iterable[str]) -> Keys:
    """Return the key of each sample ID."""
    encoded_ids = (str(sample_id).encode(errors="surrogatepass") for sample_id in ids)
    return _digests(encoded_ids)


def content_keys(samples: Samples) -> Keys:
    """Return a multilinear hash (Carter and Wegman 1979) of each sample's features and target."""
    keys = np.zeros(len(samples), np.uint64)
    if not len(keys):  # an empty tensor can't always be viewed as bytes
        return keys

    for index, tensor in enumerate(tensors_in((samples.features, samples.targets))):
        dense = tensor.detach().cpu().to_dense()
        content = dense.contiguous().view(-1).view(torch.uint8)
        row_bytes = tensor.itemsize * math.prod(tensor.shape[1:])
        rows = content.numpy().reshape(len(keys), row_bytes)
        if row_bytes > _MAX_ROW_BYTES:
            digests = _digests(row.data for row in rows)
            rows = digests.view(np.uint8).reshape(-1, _KEY_BYTES)

        stream = hashlib.shake_256(f"sample key {index}".encode())
        factors = np.frombuffer(stream.digest(_KEY_BYTES * rows.shape[1]), "<u8")
        keys += np.einsum("ij,j->i", rows, factors, dtype=np.uint64)
    return keys


def _digests(contents: Iterable[bytes | memoryview]) -> Keys:
    """Return the start of each content's SHA-256 as a key."""
    prefixes = (hashlib.sha256(content).digest()[:_KEY_BYTES] for content in contents)
    return np.frombuffer(b"".join(prefixes), "<u8")
