"""Discarding the pending update, with the key id that shows whether it may have been aggregated."""

import pytest
from msgspec.structs import replace

from appliance.common.ids import Monotonic, compute_digest
from appliance.common.timing import TransferActivity
from appliance.federation.exchanges import create_submitters
from appliance.federation.rounds.actions import DiscardUpdate
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.rounds.participant import Participant
from appliance.federation.rounds.pending_updates import PendingUpdates
from appliance.protocol.model_metadata import GlobalModel
from tests.unit.federation.rounds.entries import model

NOW = Monotonic(0.0)
PENDING = FinishedUpdate(bytes(16), "digits", 5, compute_digest(b"m4"))


@pytest.mark.parametrize(
    ("committed", "expected"),
    [
        (model(4, key_id=b"key"), []),
        (model(5, key_id=b"key"), [DiscardUpdate(PENDING.update_id, b"key")]),
        (model(6, key_id=b"key"), [DiscardUpdate(PENDING.update_id, b"")]),
        # A rollback also ends the round, without aggregating any update.
        (model(5, rolled_back_to=3), [DiscardUpdate(PENDING.update_id, b"")]),
    ],
)
def test_commit_discards_pending_update_with_key_id_of_its_round(
    committed: GlobalModel, expected: list[DiscardUpdate]
) -> None:
    participant = Participant([PENDING], frozenset(), NOW, submitters=create_submitters(TransferActivity()))
    assert participant.on_model_committed(committed, NOW) == expected


def test_update_finished_after_commit_is_discarded_without_key_id() -> None:
    participant = Participant([], frozenset(), NOW, submitters=create_submitters(TransferActivity()))
    participant.on_model_committed(model(5), NOW)
    assert participant.on_trained(PENDING, NOW) == [DiscardUpdate(PENDING.update_id, b"")]
    assert not participant.updates.by_study


def test_update_moves_past_the_rounds_of_other_studies_and_counts_once() -> None:
    updates = PendingUpdates([PENDING])
    assert not updates.on_committed([replace(model(5), study="other")], next_round=6)
    assert updates.by_study["digits"].round == 6

    # A rollback in the same snapshot has returned to the update's base.
    later = [replace(model(5, key_id=b"key"), round=6), replace(model(7, rolled_back_to=4), digest=PENDING.base)]
    assert updates.on_committed(later, next_round=8) == [DiscardUpdate(PENDING.update_id, b"key")]


def test_study_that_the_replayed_log_has_not_reached_keeps_its_update() -> None:
    updates = PendingUpdates([PENDING])
    assert not updates.discard_ended(lambda _: True)
    updates.on_committed([], next_round=5)
    assert updates.discard_ended(lambda _: True) == [DiscardUpdate(PENDING.update_id, b"")]
