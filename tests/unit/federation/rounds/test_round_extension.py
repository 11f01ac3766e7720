"""A follower's own limit on a leader's claim that sites advance."""

from types import SimpleNamespace

from msgspec.structs import replace

from appliance.federation.rounds.round_extension import MAX_ANNOUNCEMENT_AGE_S, RoundExtension
from appliance.protocol.messages import Extension, RoundAnnouncement
from appliance.protocol.settings import Rounds
from appliance.protocol.study import Study

CLAIM = RoundAnnouncement("c", "node0", 1, 7, 6, "", "a", b"", 0, 3, 3, 9.0, None, extension=Extension({"node1": 0}, 0))


def open_study(name):
    return SimpleNamespace(state="open", study=Study(name, rounds=Rounds(max_training_s=100.0)), approvers=frozenset)


def test_leader_gains_no_time_by_announcing_two_studies_in_turn():
    extension = RoundExtension()
    accepted_s = 0
    for name in "ab" * 500:
        extension.observe(open_study(name), replace(CLAIM, study=name), elapsed_s=1.0)
        accepted_s += bool(extension.sites)
    assert 190 < accepted_s <= 200

    extension.observe(open_study("a"), replace(CLAIM, round=8), elapsed_s=1.0)
    assert extension.sites


def test_claim_expires_if_the_leader_stops_announcing():
    extension = RoundExtension()
    extension.observe(open_study("a"), CLAIM, elapsed_s=1.0)
    assert extension.sites
    extension.observe(open_study("a"), CLAIM, elapsed_s=MAX_ANNOUNCEMENT_AGE_S)
    assert not extension.sites
