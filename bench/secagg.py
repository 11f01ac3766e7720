"""CPU time and traffic of secure aggregation for one node, by number of sites and model size.

    python -m bench.secagg [--sites 5 10 40] [--thousands 392 100000]

Runs one node's part of a round on one core, without a network: key agreement with all peers, masking its update, and
unmasking the sum, as every member does. The aggregator also adds up the masked updates. Prints JSON to stdout: CPU
seconds, and the size of the masked updates, sums and keys that a node sends and receives.
"""

import argparse
import functools
import json
import secrets
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import numpy as np

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import serialize
from appliance.common.ids import Digest
from appliance.common.model_metadata import GlobalModel, MaskedSum, TensorLayout
from appliance.common.settings import Privacy
from appliance.common.study import InitialModel, Study
from appliance.exchange.secagg.jobs import MAX_SAMPLES_KEY, SecAggJobs
from appliance.exchange.secagg.masking import MaskAgreement, Masks
from appliance.protocol.messages import encode
from appliance.protocol.secagg_messages import Cohort
from appliance.rounds.round_plan import RoundPlan
from appliance.storage.files import prepare_directory
from appliance.storage.models import ModelStore, PendingUpdate, UpdateStore
from appliance.storage.temp_files import SpoolFile

T = TypeVar("T")
ROUND, SAMPLES = 4, 12_000


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, nargs="+", default=[5, 10, 40])
    parser.add_argument("--thousands", type=int, nargs="+", default=[392, 100_000], help="parameters, in thousands")
    arguments = parser.parse_args()
    results = []
    for thousands in arguments.thousands:
        for sites in arguments.sites:
            with tempfile.TemporaryDirectory() as directory:
                results.append(
                    {"sites": sites, "parameters": thousands * 1000} | Node(Path(directory), sites, thousands).measure()
                )
    json.dump(results, sys.stdout, indent=2)
    print()


class Node:
    """One site's secure aggregation state and storage."""

    def __init__(self, directory: Path, sites: int, thousands: int) -> None:
        """Create a single-layer update with ``thousands`` thousand parameters."""
        self._models, updates = ModelStore(directory / "models"), UpdateStore(directory / "update")
        prepare_directory(directory / "arriving")
        self._jobs = SecAggJobs(self._models, updates, functools.partial(SpoolFile, directory / "arriving"))
        layout = (TensorLayout("weight", "F32", (thousands, 1000)),)
        weights = np.random.default_rng(0).normal(0, 0.1, layout[0].shape).astype(np.float32)
        base = self._models.put(serialize({"weight": weights}, layout, {MAX_SAMPLES_KEY: "100000"}))
        with updates.weights.open_incoming() as file:
            file.write(serialize({"weight": weights + np.float32(0.01)}, layout))
            self._record = PendingUpdate(bytes(16), "bench", ROUND, base, SAMPLES, Counts.none(10).encode())
            updates.save(self._record, file.commit())
        self._update = updates.get()
        self._names = tuple(f"node{index:02}" for index in range(sites))
        head = GlobalModel("bench", 3, ROUND - 1, 1, "node00", base, None, sites, sites, 1, 0.0)
        study = Study("bench", privacy=Privacy("sum"))
        self._threshold = study.privacy.threshold(sites)
        self._plan = RoundPlan(study, InitialModel(base, classes=10), head, ROUND)

    def measure(self) -> dict[str, float]:
        """Return each step's CPU seconds and the message sizes in MB."""
        base, sites = self._plan.base, len(self._names)
        cohort = Cohort("c", "node00", 1, "bench", base, ROUND, 1, base, self._names, self._names, self._names)
        peers = [MaskAgreement(name, cohort, self._threshold, secrets.token_bytes) for name in self._names[1:]]
        agree_s, agreement = timed(functools.partial(self._agree, cohort, peers))
        mask_s, masked = timed(lambda: self._jobs.mask(agreement, self._plan))
        assert isinstance(masked, memoryview)
        self_mask_seeds = [secrets.token_bytes(32) for _ in self._names]
        digest = self._store_masked_sum(self_mask_seeds)
        names = self._names, self._names
        masked_sum = MaskedSum("bench", ROUND, 1, "node00", base, cohort.id, digest, *names, sites)
        unmask_s, _ = timed(lambda: self._jobs.unmask(masked_sum, self_mask_seeds, self._plan))
        add_s, _ = timed(lambda: self._jobs.sum_masked({"one": masked, "other": masked}))
        reply = peers[0].handle_keys("node00", agreement.advertisement)
        assert reply is not None
        return {
            "agree_s": round(agree_s, 4),
            "mask_s": round(mask_s, 4),
            "open_s": round(unmask_s, 4),
            "add_one_more_s": round(add_s / 2, 4),
            "all_but_adding_s": round(agree_s + mask_s + unmask_s, 3),
            "vector_mb": round(len(masked) / 1e6, 2),
            "keys_mb": round(2 * (sites - 1) * (len(encode(agreement.advertisement)) + len(encode(reply))) / 1e6, 3),
        }

    def _agree(self, cohort: Cohort, peers: list[MaskAgreement]) -> MaskAgreement:
        """Run one node's key agreement. The measured time includes the peers' side, which roughly doubles it."""
        agreement = MaskAgreement("node00", cohort, self._threshold, secrets.token_bytes)
        for peer in peers:
            agreement.handle_keys(peer.cohort.members[1 + peers.index(peer)], peer.advertisement)
            reply = peer.handle_keys("node00", agreement.advertisement)
            assert reply is not None
            agreement.handle_share(peer.cohort.members[1 + peers.index(peer)], reply)
        return agreement

    def _store_masked_sum(self, self_mask_seeds: list[bytes]) -> Digest:
        """Store the masked sum of identical updates from all sites, in which the pairwise masks have cancelled out."""
        assert isinstance(self._update, PendingUpdate)
        masks = Masks(added=self_mask_seeds)
        with self._models.open_incoming() as file:
            for chunk in self._jobs.input_vector(self._update, self._plan, len(self_mask_seeds)):
                file.write(masks.apply(chunk * np.uint32(len(self_mask_seeds))).tobytes())
            return file.commit()


def timed(function: Callable[[], T]) -> tuple[float, T]:
    """Call a function; return its CPU seconds and its result."""
    start = time.process_time()
    result = function()
    return time.process_time() - start, result


if __name__ == "__main__":
    main()
