"""What ``test_study_problems.py`` shares with other tests."""

from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.studies.state import StudyState
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import InitialModel, Study

ROUNDS = Rounds()
METRICS = Metrics(0.9, 0.3, 100)


def trained(rounds: Rounds = ROUNDS, judged: Metrics | None = METRICS, versions: int = 4, **last: object) -> StudyState:
    digests = [compute_digest(bytes([version])) for version in range(versions)]
    models = [
        GlobalModel(
            study="digits",
            version=version,
            round=version,
            term=1,
            leader="node0",
            digest=digest,
            base=digests[version - 1] if version else None,
            members=3,
            updates=3 if version else 0,
            samples=300,
            committed_at=0.0,
            duration_s=1.0,
            task="toy",
            judged=judged if version else None,
        )
        for version, digest in enumerate(digests)
    ]
    models[-1] = replace(models[-1], **last)
    initial = InitialModel(digest=digests[0], task="toy", model_bytes=100)
    return StudyState(
        Study(name="digits", rounds=rounds, privacy=Privacy("sealed")), initial, "node0", 0.0, models=models
    )
