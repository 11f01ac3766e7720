"""What ``test_study_rounds.py`` shares with other tests."""

from msgspec.structs import replace

from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import TOY

ONE_ROUND = Rounds(last=1, interval_s=0.0, deadline_s=60.0)
TABULAR_TOY = replace(TOY, name="toy:make_tabular")
