"""What ``test_thinning.py`` shares with other tests."""

from appliance.federation.studies import state_size
from tests.unit.federation.studies.lineage_feed import Feed

LIMIT = 40


def reduce_limits(monkeypatch, limit=LIMIT, interval=10):
    monkeypatch.setattr("appliance.federation.studies.state.RETAINED_ENTRIES", limit)
    monkeypatch.setattr("appliance.federation.studies.lineage.DETAILED_ENTRIES", 5)
    monkeypatch.setattr(state_size, "THINNING_INTERVAL_ROUNDS", interval)


def fed(rounds, names=("s",), **options):
    feed = Feed(**options)
    for name in names:
        assert not feed.start(name)
        for _ in range(rounds):
            feed.commit(name)
    return feed
