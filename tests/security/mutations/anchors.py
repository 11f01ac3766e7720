"""Mutations of trust anchors, consensus keys and the rules for membership requests."""

from tests.security.mutations.members import MEMBERSHIP
from tests.security.mutations.mutation import Mutation
from tests.security.mutations.signatures import CERTIFIED_STATE

PKI_ANCHORS = "appliance/cluster/pki/anchors.py"
RULES = "appliance/federation/validation/membership.py"

ANCHORS = (
    Mutation(
        "votes do not name the keys",
        MEMBERSHIP,
        "(key, record.digest, shared_ca_flag)",
        "(key,)",
        "a replaced key is not a voter change, so it counts for ever",
    ),
    Mutation(
        "return to a shared CA",
        MEMBERSHIP,
        "if self.is_anchored and not other.is_anchored:",
        "if False:",
        "the holder of the former shared CA regains control",
    ),
    Mutation(
        "restored node signs",
        CERTIFIED_STATE,
        "must_abstain = self.abstains and",
        "must_abstain = False and",
        "it contradicts the votes that it has forgotten",
    ),
    Mutation(
        "signing for voters that tolerate fewer faults",
        CERTIFIED_STATE,
        "return tolerated >= tolerated_by_latest",
        "return True",
        "after a restore among four, a Byzantine leader forks the log with one correct node",
    ),
    Mutation(
        "half of the members decide",
        RULES,
        "deciding_count // 2",
        "(deciding_count - 1) // 2",
        "two of four members take over the cluster",
    ),
    Mutation(
        "restored member has no say",
        RULES,
        " | demoted_learners",
        " | set()",
        "one of two members replaces the other during its restore",
    ),
    Mutation(
        "member changes its own root",
        RULES,
        "current_anchor.has_same_root(record.anchor) and ",
        "",
        "a stolen node key takes the member away from its CA",
    ),
    Mutation(
        "subject not pinned",
        PKI_ANCHORS,
        "certificate.subject.rfc4514_string() != anchor.subject or ",
        "",
        "every server of a company is its member",
    ),
    Mutation(
        "CA names compared exactly",
        PKI_ANCHORS,
        ".casefold()",
        "",
        "a member locks another out with a CA whose name differs only in case",
    ),
    Mutation(
        "client accepts any member",
        "appliance/cluster/pki/tls.py",
        "if name != expected_name:",
        "if not name:",
        "a member on the path answers in another's place",
    ),
)
