"""What shows to anybody, years later, that entries were committed."""

from appliance.raft.chain import following, is_unchained
from appliance.raft.messages import Entry, Index, LogPoint, QuorumCertificate, Record


class CertifiedEntries(Record, frozen=True):
    """Committed entries that follow one another, and the signatures under the last one.

    Attributes:
        before: the mark of the entry before them.
        proof: that a quorum was sure of the last one, and so of all.
    """

    before: LogPoint
    entries: tuple[Entry, ...]
    proof: QuorumCertificate

    def after(self, index: Index) -> "CertifiedEntries | None":
        """Return what follows an entry; None if nothing does that signatures cover."""
        before = self.before
        for place, entry in enumerate(self.entries):
            if entry.index > index and (entry.kind == "leads" or not is_unchained(before)):
                return CertifiedEntries(before, self.entries[place:], self.proof)
            before = following(before, entry)
        return None
