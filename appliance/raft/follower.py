"""What a leader knows of one follower."""

from dataclasses import dataclass

from appliance.raft.messages import Index
from appliance.words.ids import Monotonic

WINDOW = 64
"""A message goes out only while no more entries than this wait for a follower's answer.

So at most 65 messages are on their way, which a socket's default buffer holds. The last one may pass the window. If it
were cut there, each answer would bring a message with as few entries as that answer acknowledged.
"""


@dataclass(slots=True)
class FollowerProgress:
    """What the leader knows of one follower (paper, figure 2, "volatile state on leaders").

    Attributes:
        match: the follower's log equals the leader's up to here, by its own word. What is committed, signatures say.
        next: the next entry to send.
        probing: it is not known yet where the logs part, or something was lost; so one message goes out at a time.
        heard: when it last answered; None if not in this term.
        window: ``WINDOW`` at most. A refusal halves it, and each acknowledgement adds one, as in TCP. Without this,
            most messages come too early in a network that changes their order.
        match_at_heartbeat: ``match`` when the last heartbeat went out; no progress since then means a loss.
        proven: what it knows to be proven and committed, by its own word.
        was_shown: it was shown the votes since the last heartbeat.
        doubts: how often it has seen them, and not followed.
        is_ahead: it has voted in a later term, and can't sign.
    """

    next: Index
    match: Index = 0
    probing: bool = True
    window: int = WINDOW
    heard: Monotonic | None = None
    match_at_heartbeat: Index = 0
    proven: Index = 0
    was_shown: bool = False
    doubts: int = 0
    is_ahead: bool = False
