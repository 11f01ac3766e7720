"""CPU time and traffic of secure aggregation for one node, by number of sites and model size.

    python -m bench.secagg [--sites 5 10 40] [--thousands 392 100000] [--repeats 2]

Runs one node's part of a round on one core, without a network: key agreement with all peers, its report, range
agreement, masking its update, and unmasking the sum, as every member does. The shard owners also add up the masked
updates. The encoding of protocol 1 runs in turns with the current one. The model has 200 tensors, about as many as
BERT. Prints JSON to stdout: the least CPU seconds of the repetitions, and the sizes of what a node sends.
"""

import argparse
import functools
import json
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

import msgspec
import numpy as np

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import serialize
from appliance.aggregation.wide_ring import Words
from appliance.common.ids import Digest
from appliance.federation.compat.jobs import CompatibleSecAggJobs
from appliance.federation.secagg.decoding import MAX_SAMPLES_KEY
from appliance.federation.secagg.masking import MaskAgreement, Masks
from appliance.federation.secagg.ranges import level_of
from appliance.federation.secagg.shards import VectorShape
from appliance.federation.storage.models import ModelStore, PendingUpdate, UpdateStore
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.messages import encode
from appliance.protocol.model_metadata import EXACT_ENCODING, GlobalModel, MaskedSum, TensorLayout
from appliance.protocol.secagg_messages import Cohort, Ranges
from appliance.protocol.settings import Privacy
from appliance.protocol.study import InitialModel, Study
from appliance.system.file_buffer import FileBuffer
from appliance.system.files import prepare_directory
from appliance.system.temp_files import SpoolFile

T = TypeVar("T")
ROUND, SAMPLES, TENSORS, CHANGE = 4, 12_000, 200, 0.01


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, nargs="+", default=[5, 10, 40])
    parser.add_argument("--thousands", type=int, nargs="+", default=[392, 100_000], help="parameters, in thousands")
    parser.add_argument("--repeats", type=int, default=2)
    arguments = parser.parse_args()
    results = []
    for thousands in arguments.thousands:
        for sites in arguments.sites:
            with tempfile.TemporaryDirectory() as directory:
                node = Node(Path(directory), sites, thousands)
                runs = [node.measure(protocol) for _ in range(arguments.repeats) for protocol in (2, 1)]
            current, legacy = ({name: min(run[name] for run in runs[first::2]) for name in runs[0]} for first in (0, 1))
            results.append({"sites": sites, "parameters": thousands * 1000, **current, "protocol_1": legacy})
    json.dump(results, sys.stdout, indent=2)
    print()


class Node:
    """One site's secure aggregation state and storage."""

    def __init__(self, directory: Path, sites: int, thousands: int) -> None:
        """Create an update with ``thousands`` thousand parameters."""
        self._models, self._updates = ModelStore(directory / "models"), UpdateStore(directory / "update")
        prepare_directory(directory / "arriving")
        self._spool = functools.partial(SpoolFile, directory / "arriving")
        layout = tuple(TensorLayout(f"{index:03}", "F32", (thousands * 1000 // TENSORS,)) for index in range(TENSORS))
        rng = np.random.default_rng(0)
        weights = {tensor.name: rng.standard_normal(tensor.shape, np.float32) / 10 for tensor in layout}
        base = self._models.put(serialize(weights, layout, {MAX_SAMPLES_KEY: "100000"}))
        with self._updates.weights.open_incoming() as file:
            file.write(serialize({name: values + np.float32(CHANGE) for name, values in weights.items()}, layout))
            record = PendingUpdate(bytes(16), "bench", ROUND, base, SAMPLES, Counts.none(10).encode())
            self._updates.save(record, file.commit())
        self._names = tuple(f"node{index:02}" for index in range(sites))
        self._head = GlobalModel("bench", 3, ROUND - 1, 1, "node00", base, None, sites, sites, 1, 0.0)

    def measure(self, protocol: int) -> dict[str, float]:
        """Return each step's CPU seconds and the message sizes. Protocol 2 shares site metrics."""
        base, names, is_exact = self._head.digest, self._names, protocol > 1
        study = Study("bench", privacy=Privacy("sum", site_metrics="shared") if is_exact else Privacy("sum"))
        plan = RoundPlan(study, InitialModel(base, classes=10), self._head, ROUND, protocol=protocol)
        jobs = CompatibleSecAggJobs(self._models, self._updates, self._spool, secrets.token_bytes)
        report_s, report = timed(lambda: jobs.report(plan)) if is_exact else (0.0, None)
        fields = {"encoding": EXACT_ENCODING, "reports": dict.fromkeys(names, report)} if is_exact else {}
        cohort = Cohort("c", "node00", 1, "bench", base, ROUND, 1, base, names, names, names, **fields)
        self._threshold = study.privacy.threshold(len(names))
        peers = [MaskAgreement(name, cohort, self._threshold, secrets.token_bytes) for name in names[1:]]
        agree_s, agreement = timed(functools.partial(self._agree, cohort, peers))
        ranges_s, range_vector = timed(lambda: jobs.mask_ranges(agreement, plan)) if is_exact else (0.0, b"")
        ranges = Ranges(cohort.id, SAMPLES * len(names), bytes([level_of(CHANGE)] * TENSORS)) if is_exact else None
        mask_s, masked = timed(lambda: jobs.mask(agreement, plan, ranges))
        assert isinstance(masked, FileBuffer)
        seeds, shape = [secrets.token_bytes(32) for _ in names], jobs.vector_shape(plan, cohort)
        digest = self._store_masked_sum(
            jobs.input_vector(jobs._pending_update(plan), plan, agreement, ranges), shape, seeds
        )
        masked_sum = MaskedSum("bench", ROUND, 1, "node00", base, cohort.id, digest, names, names, len(names))
        masked_sum = msgspec.structs.replace(masked_sum, reports=cohort.reports)
        unmask_s, _ = timed(lambda: jobs.unmask(masked_sum, seeds, plan))
        add_s, _ = timed(lambda: jobs.sum_masked({"one": masked.view(), "other": masked.view()}, shape))
        reply = peers[0].handle_keys("node00", agreement.advertisement)
        assert reply is not None
        key_bytes = (len(names) - 1) * (len(encode(agreement.advertisement)) + len(encode(reply)))
        mask_s += report_s + ranges_s
        return {
            "agree_s": round(agree_s, 4),
            "mask_s": round(mask_s, 4),
            "open_s": round(unmask_s, 4),
            "add_one_more_s": round(add_s / 2, 4),
            "all_but_adding_s": round(agree_s + mask_s + unmask_s, 3),
            "vector_mb": round(len(masked) / 1e6, 2),
            "keys_mb": round(2 * key_bytes / 1e6, 3),
            "sent_bytes": len(masked) + len(range_vector) + key_bytes + is_exact * len(msgspec.msgpack.encode(report)),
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

    def _store_masked_sum(self, chunks: Iterator[Words], shape: VectorShape, seeds: list[bytes]) -> Digest:
        """Store the masked sum of identical inputs from all sites, in which the pairwise masks have cancelled out."""
        masks = Masks(added=seeds)
        with self._models.open_incoming() as file:
            if shape.header is not None:
                file.write(masks.apply(shape.header.add([next(chunks)] * len(seeds)), shape.header).tobytes())
            for chunk in chunks:
                file.write(masks.apply(chunk * np.uint32(len(seeds))).tobytes())
            return file.commit()


def timed(function: Callable[[], T]) -> tuple[float, T]:
    """Call a function; return its CPU seconds and its result."""
    start = time.process_time()
    result = function()
    return time.process_time() - start, result


if __name__ == "__main__":
    main()
