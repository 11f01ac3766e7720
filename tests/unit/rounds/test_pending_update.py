"""When the kept update is forgotten, and whether it can have counted."""

import pytest

from appliance.common.ids import Monotonic, compute_digest
from appliance.common.model_metadata import GlobalModel
from appliance.exchange.factory import create_submitters
from appliance.rounds.actions import DiscardUpdate
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.participant import Participant
from appliance.rounds.timing import TransferTimeEstimate
from tests.unit.rounds.entries import model

NOW = Monotonic(0.0)
KEPT = FinishedUpdate(bytes(16), "digits", 5, compute_digest(b"m4"))


@pytest.mark.parametrize(
    ("committed", "forgotten"),
    [
        (model(4, key_id=b"key"), []),
        (model(5, key_id=b"key"), [DiscardUpdate(KEPT.update_id, b"key")]),
        (model(6, key_id=b"key"), [DiscardUpdate(KEPT.update_id, b"")]),
        # This ends its round too, and no update of it has counted.
        (model(5, rolled_back_to=3), [DiscardUpdate(KEPT.update_id, b"")]),
    ],
)
def test_the_key_under_which_updates_counted_goes_with_it(
    committed: GlobalModel, forgotten: list[DiscardUpdate]
) -> None:
    participant = Participant(KEPT, frozenset(), NOW, submitters=create_submitters(TransferTimeEstimate()))
    assert participant.on_model_committed(committed, NOW) == forgotten


def test_one_that_is_finished_too_late_counted_for_nobody() -> None:
    participant = Participant(None, frozenset(), NOW, submitters=create_submitters(TransferTimeEstimate()))
    participant.on_model_committed(model(5), NOW)
    assert participant.on_trained(KEPT, NOW) == [DiscardUpdate(KEPT.update_id, b"")]
    assert participant.pending_update is None
