"""What ``test_validation_sites.py`` shares with other tests."""

from msgspec import UNSET
from msgspec.structs import replace

from appliance.protocol.settings import Privacy
from tests.simulated.virtual.operators import toy_study
from tests.simulated.virtual.study_rounds_helpers import TABULAR_TOY


def make_study(name, *validation_only, last=3, site_metrics="shared", **privacy):
    study = toy_study(name, last, task=TABULAR_TOY, exchange="sum")
    return replace(
        study,
        rounds=replace(study.rounds, validation_only=validation_only or UNSET),
        privacy=Privacy(**{"exchange": "sum", "site_metrics": site_metrics, **privacy}),
    )
