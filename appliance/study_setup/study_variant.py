"""The study that a simulation runs for its ``--rounds`` and one ``--strategy``."""

from msgspec import UNSET
from msgspec.structs import asdict, replace

from appliance.protocol.settings import Aggregation
from appliance.protocol.study import Study


def study_variant(study: Study, rounds: int, aggregation: Aggregation) -> Study:
    """Return the study with this number of rounds and this aggregation. Keys that the strategy rejects are adapted."""
    defaults = asdict(Aggregation())
    reset_keys = {key: defaults[key] for key in aggregation.unused_keys}
    aggregation = replace(aggregation, **reset_keys)

    privacy = study.privacy
    if aggregation.tolerated_attackers:  # a robust strategy compares single updates
        privacy = replace(privacy, exchange="sealed", site_metrics=UNSET, site_calibration=UNSET, site_gains=UNSET)

    quorum = study.rounds.quorum
    if quorum is not None:
        quorum = max(quorum, aggregation.min_updates)
    schedule = replace(study.rounds, last=rounds, quorum=quorum)
    return replace(study, rounds=schedule, aggregation=aggregation, privacy=privacy)
