"""A receipt's rejection reason comes from another node, and reaches this node's log and terminals."""

from appliance.common.ids import compute_digest
from appliance.common.timing import TransferActivity
from appliance.federation.exchanges import create_submitters
from appliance.federation.rounds.actions import LogMessage
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.sealed.actions import ReceiptReceived


def test_control_characters_in_rejection_reason_are_replaced() -> None:
    update = FinishedUpdate(bytes(16), "digits", 5, compute_digest(b"m4"))
    submitter = create_submitters(TransferActivity())["sealed"]
    receipt = ReceiptReceived(bytes(16), bytes(32), accepted=False, reason="bad\x1b[2J\nnode1 leads\u202e, é")
    [message] = submitter.handle_event(receipt, update)
    assert isinstance(message, LogMessage)
    assert ": bad?[2J?node1 leads?, é; " in message.text
