"""A receipt's reason is written by another node, and goes to this node's log and terminals."""

from appliance.common.ids import Monotonic, compute_digest
from appliance.exchange.factory import create_submitters
from appliance.exchange.sealed.actions import ReceiptReceived
from appliance.rounds.actions import LogMessage
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.participant import Participant
from appliance.rounds.timing import TransferTimeEstimate


def test_a_reason_can_not_steer_a_terminal_nor_begin_a_line() -> None:
    now = Monotonic(1.0)
    participant = Participant(
        FinishedUpdate(bytes(16), "digits", 5, compute_digest(b"m4")),
        frozenset(),
        now,
        submitters=create_submitters(TransferTimeEstimate()),
    )
    came = ReceiptReceived(bytes(16), bytes(32), accepted=False, reason="bad\x1b[2J\nnode1 leads\u202e, é")
    [note] = participant.on_submitter_event(came, now)
    assert isinstance(note, LogMessage)
    assert ": bad?[2J?node1 leads?, é; " in note.text
