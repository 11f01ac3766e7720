"""Sites that run secure aggregation without a network. Each has its own storage, and all see the same messages."""

import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
import numpy as np

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import Arrays, serialize
from appliance.common.ids import Digest, NodeName, compute_digest
from appliance.common.model_metadata import GlobalModel, MaskedSum, ModelLayout, RoundKind, TensorLayout
from appliance.common.settings import Aggregation, Privacy
from appliance.common.study import InitialModel, Study
from appliance.exchange.secagg.jobs import MAX_SAMPLES_KEY, SecAggJobs
from appliance.exchange.secagg.masking import MaskAgreement
from appliance.exchange.secagg.share_store import CohortSecrets, ShareStore
from appliance.exchange.secagg.unmasking import SeedRecovery
from appliance.protocol.secagg_messages import Cohort, UnmaskShares
from appliance.rounds.plan import RoundPlan
from appliance.storage.files import prepare_directory
from appliance.storage.models import ModelStore, PendingUpdate, UpdateStore
from appliance.storage.temp_files import SpoolFile

SUM = Privacy(exchange="sum")
LAYOUT: ModelLayout = (TensorLayout("bias", "F32", (3,)), TensorLayout("weight", "F32", (3, 40_000)))
ROUND = 4
NO_BASE = compute_digest(b"")


def agreed(
    members: Sequence[NodeName], holders: Sequence[NodeName], threshold: int, base: Digest = NO_BASE
) -> dict[NodeName, MaskAgreement]:
    """Run key agreement and seed sharing; return the state of each share holder."""
    names = tuple(sorted(holders))
    roster = Cohort("c", names[0], 1, "loans", NO_BASE, ROUND, 1, base, names, tuple(sorted(members)), names)
    found = {name: MaskAgreement(name, roster, threshold, secrets.token_bytes) for name in names}
    for name, asking in found.items():
        for member in asking.missing:
            answer = found[member].handle_keys(name, asking.advertisement)
            assert answer is not None
            asking.handle_share(member, answer)
    return found


class Site:
    """One site's storage and secure aggregation jobs."""

    def __init__(self, folder: Path, base: bytes) -> None:
        self.models, self.updates = ModelStore(folder / "models"), UpdateStore(folder / "update")
        prepare_directory(folder / "arriving")
        self.work = SecAggJobs(self.models, self.updates, partial(SpoolFile, folder / "arriving"))
        self.locks = ShareStore(folder / "locks")
        self.models.put(base)

    def keep(self, weights: bytes, samples: int, base: Digest, counts: bytes) -> None:
        """Store a pending update."""
        with self.updates.weights.open_incoming() as file:
            file.write(weights)
            digest = file.commit()
        self.updates.save(PendingUpdate(secrets.token_bytes(16), "loans", ROUND, base, samples, counts), digest)


class Sites:
    """All sites of a study, in round ``ROUND``."""

    def __init__(
        self,
        folder: Path,
        count: int,
        *,
        kind: RoundKind = "train",
        aggregation: Aggregation = Aggregation(),  # noqa: B008 - frozen
        most_samples: int = 1000,
        columns: int = 0,
    ) -> None:
        self.before = weights_of(0)
        content = serialize(self.before, LAYOUT, {MAX_SAMPLES_KEY: str(most_samples)})
        self.base = compute_digest(content)
        self.sites = {f"node{number}": Site(folder / str(number), content) for number in range(count)}
        study = Study("loans", aggregation=aggregation, privacy=SUM)
        head = GlobalModel("loans", 3, ROUND - 1, 1, "node0", self.base, None, count, count, 1, 0.0)
        self.agenda = RoundPlan(study, InitialModel(self.base, classes=2, columns=columns), head, ROUND, kind)

    def train(self, updates: Mapping[NodeName, tuple[Arrays, int]], counts: Mapping[NodeName, bytes]) -> None:
        """Store a pending update at each site."""
        untold = Counts.none(2).encode()
        for name, (weights, samples) in updates.items():
            self.sites[name].keep(serialize(weights, LAYOUT), samples, self.base, counts.get(name, untold))

    def lock(self, members: Sequence[NodeName], threshold: int = 2) -> MaskedSum:
        """Agree on keys, mask the updates, and store the masked sum at every site."""
        self.agreements = agreed(members, list(self.sites), threshold, self.base)
        for name, agreement in self.agreements.items():
            held = tuple(agreement.shares[member] for member in agreement.cohort.members)
            self.sites[name].locks.save(CohortSecrets(agreement.cohort_id, ROUND, agreement.seed, held))
        self.masked = {name: self._mask(name) for name in sorted(members)}
        roster = self.agreements["node0"].cohort
        digests = {site.work.sum_masked(self.masked) for site in self.sites.values()}
        [digest] = digests
        names = roster.members, roster.holders
        return MaskedSum("loans", ROUND, 1, "node0", self.base, roster.id, digest, *names, len(self.sites))

    def _mask(self, name: NodeName) -> memoryview:
        masked = self.sites[name].work.mask(self.agreements[name], self.agenda)
        assert isinstance(masked, memoryview)
        return masked

    def unlock(self, locked: MaskedSum, holders: Sequence[NodeName], threshold: int = 2) -> list[bytes] | None:
        """Return the self-mask seeds, or None if these share holders can't reconstruct them."""
        opening = SeedRecovery(locked, threshold)
        for holder in holders:
            held = self.sites[holder].locks.release_for_unmasking(locked.round, locked.roster, locked.base)
            assert held is not None
            opening.add_shares(holder, UnmaskShares(locked.roster, held.lock, held.shares, bytes(32)))
        found = opening.seeds()
        return None if found is None else list(found)

    def settings(self, **changes: object) -> RoundPlan:
        """Return the round plan with the given fields replaced."""
        return RoundPlan(**{name: getattr(self.agenda, name) for name in self.agenda.__slots__} | changes)


def weights_of(seed: int, spread: float = 0.1) -> Arrays:
    random = np.random.default_rng(seed)
    return {tensor.name: random.normal(0, spread, tensor.shape).astype(np.float32) for tensor in LAYOUT}


def held_of(agreement: MaskAgreement) -> CohortSecrets:
    """Return the secrets that a node persists for a cohort."""
    shares = tuple(agreement.shares[member] for member in agreement.cohort.members)
    return msgspec.convert(
        msgspec.to_builtins(CohortSecrets(agreement.cohort_id, ROUND, agreement.seed, shares)), CohortSecrets
    )
