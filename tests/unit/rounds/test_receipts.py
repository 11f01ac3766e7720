"""A receipt's rejection reason comes from another node, and reaches this node's log and terminals."""

from appliance.common.ids import Monotonic, compute_digest
from appliance.exchange.factory import create_submitters
from appliance.exchange.sealed.actions import ReceiptReceived
from appliance.rounds.actions import LogMessage
from appliance.rounds.exchange_interfaces import FinishedUpdate
from appliance.rounds.participant import Participant
from appliance.rounds.timing import TransferActivity


def test_control_characters_in_rejection_reason_are_replaced() -> None:
    now = Monotonic(1.0)
    participant = Participant(
        FinishedUpdate(bytes(16), "digits", 5, compute_digest(b"m4")),
        frozenset(),
        now,
        submitters=create_submitters(TransferActivity()),
    )
    receipt = ReceiptReceived(bytes(16), bytes(32), accepted=False, reason="bad\x1b[2J\nnode1 leads\u202e, é")
    [message] = participant.on_submitter_event(receipt, now)
    assert isinstance(message, LogMessage)
    assert ": bad?[2J?node1 leads?, é; " in message.text
