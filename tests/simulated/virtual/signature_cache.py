"""Saves CPU time: all nodes of a cluster verify the same signatures in one process."""

import contextlib
import functools
from unittest import mock

from appliance.cluster.pki import certificates, consensus_signer, leader_statements, request_signing


@contextlib.contextmanager
def cached_signatures():
    verify = functools.lru_cache(maxsize=1024)(certificates.verify_signature)
    with contextlib.ExitStack() as stack:
        for module in (consensus_signer, leader_statements, request_signing):
            stack.enter_context(mock.patch.object(module, "verify_signature", verify))
        yield
