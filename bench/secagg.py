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
from appliance.aggregation.serialization import serialise
from appliance.common.ids import Digest
from appliance.common.model_metadata import GlobalModel, MaskedSum, TensorLayout
from appliance.common.settings import Privacy
from appliance.common.study import FirstModel, Study
from appliance.exchange.secagg.jobs import MOST, SecAggJobs
from appliance.exchange.secagg.masking import MaskAgreement, Masks
from appliance.protocol.messages import encode
from appliance.protocol.secagg_messages import Cohort
from appliance.rounds.plan import RoundPlan
from appliance.storage.files import open_folder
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
    found = []
    for thousands in arguments.thousands:
        for sites in arguments.sites:
            with tempfile.TemporaryDirectory() as folder:
                found.append(
                    {"sites": sites, "parameters": thousands * 1000} | Node(Path(folder), sites, thousands).measure()
                )
    json.dump(found, sys.stdout, indent=2)
    print()


class Node:
    """One site's secure aggregation state and storage."""

    def __init__(self, folder: Path, sites: int, thousands: int) -> None:
        """Create a single-layer update with ``thousands`` thousand parameters."""
        self._models, updates = ModelStore(folder / "models"), UpdateStore(folder / "update")
        open_folder(folder / "arriving")
        self._work = SecAggJobs(self._models, updates, functools.partial(SpoolFile, folder / "arriving"))
        layout = (TensorLayout("weight", "F32", (thousands, 1000)),)
        weights = np.random.default_rng(0).normal(0, 0.1, layout[0].shape).astype(np.float32)
        base = self._models.put(serialise({"weight": weights}, layout, {MOST: "100000"}))
        with updates.weights.arriving() as file:
            file.write(serialise({"weight": weights + np.float32(0.01)}, layout))
            self._record = PendingUpdate(bytes(16), "bench", ROUND, base, SAMPLES, Counts.none(10).encode())
            updates.keep(self._record, file.keep())
        self._update = updates.get()
        self._names = tuple(f"node{number:02}" for number in range(sites))
        head = GlobalModel("bench", 3, ROUND - 1, 1, "node00", base, None, sites, sites, 1, 0.0)
        study = Study("bench", privacy=Privacy("sum"))
        self._threshold = study.privacy.threshold(sites)
        self._agenda = RoundPlan(study, FirstModel(base, classes=10), head, ROUND)

    def measure(self) -> dict[str, float]:
        """Return each step's CPU seconds and the message sizes in MB."""
        base, sites = self._agenda.base, len(self._names)
        roster = Cohort("c", "node00", 1, "bench", base, ROUND, 1, base, self._names, self._names, self._names)
        peers = [MaskAgreement(name, roster, self._threshold, secrets.token_bytes) for name in self._names[1:]]
        agreed_s, agreement = timed(functools.partial(self._agree, roster, peers))
        masked_s, masked = timed(lambda: self._work.mask(agreement, self._agenda))
        assert isinstance(masked, memoryview)
        locks = [secrets.token_bytes(32) for _ in self._names]
        digest = self._sum(locks)
        names = self._names, self._names
        locked = MaskedSum("bench", ROUND, 1, "node00", base, roster.id, digest, *names, sites)
        opened_s, _ = timed(lambda: self._work.open(locked, locks, self._agenda))
        added_s, _ = timed(lambda: self._work.add({"one": masked, "other": masked}))
        answer = peers[0].answer("node00", agreement.key)
        assert answer is not None
        return {
            "agree_s": round(agreed_s, 4),
            "mask_s": round(masked_s, 4),
            "open_s": round(opened_s, 4),
            "add_one_more_s": round(added_s / 2, 4),
            "all_but_adding_s": round(agreed_s + masked_s + opened_s, 3),
            "vector_mb": round(len(masked) / 1e6, 2),
            "keys_mb": round(2 * (sites - 1) * (len(encode(agreement.key)) + len(encode(answer))) / 1e6, 3),
        }

    def _agree(self, roster: Cohort, peers: list[MaskAgreement]) -> MaskAgreement:
        """Run one node's key agreement. The measured time includes the peers' side, which roughly doubles it."""
        agreement = MaskAgreement("node00", roster, self._threshold, secrets.token_bytes)
        for peer in peers:
            agreement.answer(peer.roster.members[1 + peers.index(peer)], peer.key)
            answer = peer.answer("node00", agreement.key)
            assert answer is not None
            agreement.take(peer.roster.members[1 + peers.index(peer)], answer)
        return agreement

    def _sum(self, locks: list[bytes]) -> Digest:
        """Store the masked sum of identical updates from all sites, in which the pairwise masks have cancelled out."""
        assert isinstance(self._update, PendingUpdate)
        masks = Masks(added=locks)
        with self._models.arriving() as file:
            for numbers in self._work.vector(self._update, self._agenda, len(locks)):
                file.write(masks.over(numbers * np.uint32(len(locks))).tobytes())
            return file.keep()


def timed(work: Callable[[], T]) -> tuple[float, T]:
    """Call a function; return its CPU seconds and its result."""
    began = time.process_time()
    result = work()
    return time.process_time() - began, result


if __name__ == "__main__":
    main()
