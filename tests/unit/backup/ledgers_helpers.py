"""What ``test_ledgers.py`` shares with other tests."""

from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Study
from appliance.trainer.privacy.accounting import PrivacyPlan

PLAN = PrivacyPlan(1e-5, 4.0, 1000, 200, rounds=10, steps=1, rate=0.5, noise=6.0)
OLD, LOST, UNAPPROVED, NEW = (
    Study(name, rounds=Rounds(last=10), privacy=Privacy("sealed", epsilon=1.0))
    for name in ("old", "lost", "other", "new")
)
