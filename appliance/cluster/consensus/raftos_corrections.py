"""Replaces the methods of raftos 0.2.6 that depart from Raft (Ongaro and Ousterhout 2014, figure 2).

The messages stay those of raftos. docs/internals/consensus.md says what remains weaker.
"""

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any

Message = dict[str, Any]


def correct_protocol(raftos: Any) -> None:
    """Patch the classes of raftos. Call it once."""
    state = raftos.state
    state.State.is_majority = _is_majority
    state.State.request_handler = _handle_message

    state.Follower.init_storage = _initialize_storage
    state.Follower.on_receive_request_vote = _resetting_timer(state.Follower.on_receive_request_vote)
    state.Follower.on_receive_append_entries = state.validate_term(_append_entries)

    state.Candidate.on_receive_request_vote_response = _count_vote

    # Without its outer decorator, which applies all committed entries at once. The engine applies them in batches.
    handle_response = state.Leader.on_receive_append_entries_response.__wrapped__
    state.Leader.on_receive_append_entries_response = _tracking_progress(handle_response)
    state.Leader.update_commit_index = _advance_commit_index
    state.Leader.append_entries = _without_needless_requests(state.Leader.append_entries)


def _is_majority(state: Any, count: int) -> bool:
    """Upstream counts only the peers, so two of four nodes would be a majority."""
    members: int = state.server.cluster_count + 1
    return count > members // 2


def _handle_message(state: Any, message: Message) -> None:
    """Enter a later term before the message is handled, and drop a reply from an earlier term.

    Upstream keeps its vote in the new term, and hands the message to the role that it has just left.
    """
    if message["term"] > state.storage.term:
        state.storage.update({"term": message["term"], "voted_for": None})
        state.set_leader(None)
        if type(state.state).__name__ != "Follower":
            state.to_follower()

    if message["type"].endswith("_response"):
        is_rejection_of_term = "request_id" not in message and "vote_granted" not in message
        if message["term"] < state.storage.term or is_rejection_of_term:
            return

    handler = getattr(state.state, f"on_receive_{message['type']}")
    handler(message)


def _initialize_storage(follower: Any) -> None:
    """Upstream forgets the vote whenever a node starts or becomes a follower, so it could vote twice in a term."""
    if not follower.storage.exists("term") or not follower.storage.exists("voted_for"):
        term = follower.storage.cache.get("term", 0)
        follower.storage.update({"term": term, "voted_for": None})


def _resetting_timer(handle_request: Callable[[Any, Message], None]) -> Callable[[Any, Message], None]:
    """Let a follower that grants its vote wait for the result, instead of campaigning against it."""

    @functools.wraps(handle_request)
    def handle(follower: Any, request: Message) -> None:
        had_voted = follower.storage.voted_for is not None
        handle_request(follower, request)
        if not had_voted and follower.storage.voted_for is not None:
            follower.election_timer.reset()

    return handle


def _append_entries(follower: Any, request: Message) -> None:
    """Erase only entries that conflict, and acknowledge only entries that match.

    Upstream erases all that follows ``prev_log_index``, so a late heartbeat can erase committed entries.
    """
    follower.state.set_leader(request["leader_id"])
    log = follower.log
    index = request["prev_log_index"]
    is_matching = index == 0 or (index <= log.last_log_index and log[index]["term"] == request["prev_log_term"])

    if is_matching:
        for entry in request["entries"]:
            index += 1
            if index <= log.last_log_index and log[index]["term"] != entry["term"]:
                log.erase_from(index)
            if index > log.last_log_index:
                log.write(entry["term"], entry["command"])
        log.commit_index = max(log.commit_index, min(request["commit_index"], index))
    else:
        index = min(index - 1, log.last_log_index)  # the last entry that may match

    response = {
        "type": "append_entries_response",
        "term": follower.storage.term,
        "success": is_matching,
        "last_log_index": index,
        "request_id": request["request_id"],
    }
    asyncio.ensure_future(follower.state.send(response, request["sender"]))  # noqa: RUF006 - as upstream does
    follower.election_timer.reset()


def _count_vote(candidate: Any, response: Message) -> None:
    """Count each voter once, because a datagram may arrive twice."""
    voters = vars(candidate).setdefault("voters", {candidate.id})
    if response["vote_granted"]:
        voters.add(candidate.state.get_sender_id(response["sender"]))
        if candidate.state.is_majority(len(voters)):
            candidate.state.to_leader()


def _tracking_progress(handle_response: Callable[[Any, Message], None]) -> Callable[[Any, Message], None]:
    """Go back to a follower's last entry in one step, and never for a late acknowledgement."""

    @functools.wraps(handle_response)
    def handle(leader: Any, response: Message) -> None:
        log = leader.log
        follower = leader.state.get_sender_id(response["sender"])
        if response["success"]:
            response["last_log_index"] = max(response["last_log_index"], log.match_index[follower])
        elif "last_log_index" in response:
            log.match_index[follower] = min(log.match_index[follower], response["last_log_index"])
            next_index = min(log.next_index[follower], response["last_log_index"] + 1)
            log.next_index[follower] = next_index + 1  # upstream subtracts one
        handle_response(leader, response)

    return handle


def _advance_commit_index(leader: Any) -> None:
    """Commit up to the latest entry of this term that a majority has. Upstream stops at an entry of an earlier term."""
    log = leader.log
    for index in range(log.last_log_index, log.commit_index, -1):
        if log[index]["term"] != leader.storage.term:
            return
        copies = 1 + sum(matched >= index for matched in log.match_index.values())
        if leader.state.is_majority(copies):
            log.commit_index = index
            return


_SendEntries = Callable[[Any, str | None], Coroutine[Any, Any, None]]


def _without_needless_requests(send_entries: _SendEntries) -> _SendEntries:
    """Send nothing for a former leader, and answer repeated replies only once. Heartbeats repeat what was lost.

    Upstream answers every reply, so each heartbeat would add another stream of requests to a follower that lags.
    """

    @functools.wraps(send_entries)
    async def send(leader: Any, destination: str | None = None) -> None:
        if leader.state.state is not leader:  # the request would carry another leader's term
            return

        if destination is not None:
            sent_indexes = vars(leader).setdefault("sent_indexes", {})
            next_index = leader.log.next_index[destination]
            if sent_indexes.get(destination) == next_index:
                return
            sent_indexes[destination] = next_index
        await send_entries(leader, destination)

    return send
