"""A few histories with concurrent studies. ``python -m tests.simulated.virtual.concurrent_studies`` runs any number."""

import pytest
from msgspec.structs import replace

from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.settings import Delivery, Privacy
from tests.simulated.virtual.byzantine import Adversary
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.concurrent_studies import run_history
from tests.simulated.virtual.histories import HistoryResult, play
from tests.simulated.virtual.result_forger import UNKNOWN_DIGEST

SEED_WITH_ALL_FEATURES = 262


def test_studies_end_despite_faults_restore_and_byzantine_leader() -> None:
    result = run_history(SEED_WITH_ALL_FEATURES)
    assert not result.failure, str(result)
    assert result.features >= {
        "several open studies",
        "trees",
        "a compressed sum",
        "a sharded sum",
        "a Byzantine leader",
    }


@pytest.mark.release
def test_same_seed_replays_identically() -> None:
    assert run_history(SEED_WITH_ALL_FEATURES) == run_history(SEED_WITH_ALL_FEATURES)


@pytest.mark.parametrize(("exchange", "kind"), [("sealed", GlobalModel), ("sum", MaskedSum)])
def test_history_fails_if_voters_sign_a_result_that_they_have_not_stored(monkeypatch, exchange, kind) -> None:
    monkeypatch.setattr("appliance.federation.validation.models.wait_for", lambda *_: None)

    def withhold(entry):
        return [replace(entry, digest=UNKNOWN_DIGEST)] if isinstance(entry, kind) else None

    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_for_round(0)
        Adversary(cluster, await cluster.wait_for_leader(), cluster.random).intercept(withhold)
        await cluster.run_rounds(2)

    privacy = Privacy(exchange, trusted_sites=True)
    result = play(HistoryResult("", 0, ""), scenario, nodes=4, privacy=privacy, delivery=Delivery())
    assert f"invariant 3: the {kind.__name__} of round" in result.failure
