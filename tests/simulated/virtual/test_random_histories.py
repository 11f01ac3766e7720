"""A few random histories. ``python -m tests.simulated.virtual.random_history`` runs any number."""

import pytest
from msgspec.structs import replace

from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.settings import Delivery, Privacy
from tests.simulated.virtual.byzantine import Adversary
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.histories import HistoryResult, play
from tests.simulated.virtual.random_history.generator import run_history
from tests.simulated.virtual.random_history.result_forger import UNKNOWN_DIGEST


@pytest.mark.ci_cases("8", "454")
@pytest.mark.parametrize("seed", [8, 135, 277, 454, 470])
def test_studies_finish_once_the_faults_end(seed: int) -> None:
    result = run_history(seed)
    assert not result.failure, str(result)


@pytest.mark.release
def test_same_seed_replays_identically() -> None:
    assert run_history(2) == run_history(2)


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
