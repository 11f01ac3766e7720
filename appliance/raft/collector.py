"""What members sign about a leader's log, until it proves something."""

from appliance.raft.log import Log
from appliance.raft.messages import Index, LogPoint, QuorumCertificate, Signature, Vote
from appliance.raft.proof import SigningKeys, content_of
from appliance.raft.voters import Voters
from appliance.words.errors import RemoteError
from appliance.words.ids import NodeName, Term


class VoteCollector:
    """The signatures of one term, and the place in the log for which all are to sign.

    Attributes:
        wanted: that place. Under load each follower's messages end elsewhere, so without it their signatures would
            seldom add up.
        proofs: the latest of each kind of claim.
    """

    def __init__(self, *, node: NodeName, term: Term, log: Log, voters: Voters, keys: SigningKeys) -> None:
        self.wanted: Index = 0
        self.proofs: dict[str, QuorumCertificate] = {}
        self._node = node
        self._term = term
        self._log = log
        self._voters = voters
        self._keys = keys
        self._signatures: dict[Vote, dict[NodeName, Signature]] = {}

    @property
    def mark(self) -> LogPoint:
        """The mark of the place for which signatures are collected."""
        mark = self._log.mark_at(self.wanted)
        assert mark is not None  # noqa: S101 - it is not committed yet, or was just now
        return mark

    def want_more(self) -> bool:
        """Have all sign for the end of the log, once they have for the last place; say whether that is another one."""
        held = self.proofs.get("held")
        waits = self.wanted > (0 if held is None else held.claim.mark.index)
        if waits or self.wanted == self._log.last_index:
            return False
        self.wanted = self._log.last_index
        return True

    def take(self, name: NodeName, claim: Vote, signature: Signature) -> QuorumCertificate | None:
        """Take in what a member signs; return the proof if that is news, and enough have signed.

        Only entries of this term are counted (figure 8). Raises RemoteError if the signature is not the member's.
        """
        log, mark, known = self._log, claim.mark, self.proofs.get(claim.kind)
        upto = log.commit if known is None else known.claim.mark.index
        if mark.term != self._term or mark.index <= upto or not log.leads_to(mark):
            return None
        voters = self._voters.find(claim.members)
        is_whole = claim.kind in {"held", "sure"} and claim.term == 0 and claim.node is None
        if voters is None or name not in voters.voters or claim.members != voters.key or not is_whole:
            return None
        if name != self._node and not self._keys.has_signed(name, content_of(claim), signature):
            raise RemoteError("a signature that is not the sender's")
        found = self._signatures.setdefault(claim, {})
        found[name] = signature
        return (
            QuorumCertificate(claim, dict(found))
            if len(found) >= voters.quorum_for(log.membership_at(mark.index))
            else None
        )

    def keep(self, proof: QuorumCertificate) -> None:
        """Keep a proof, and drop the signatures that it makes needless."""
        kind, upto = proof.claim.kind, proof.claim.mark.index
        self.proofs[kind] = proof
        self._signatures = {
            claim: found for claim, found in self._signatures.items() if claim.kind != kind or claim.mark.index > upto
        }
