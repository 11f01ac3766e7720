"""What ``test_stored_versions.py`` shares with other tests."""

from appliance.protocol.settings import TaskSettings
from appliance.trainer_jobs.recompute_job import RecomputeJob
from tests.unit.analysis.statistics.sites import DECLARED


def recompute(analyses, transcript):
    task = TaskSettings("statistics", "table", options=DECLARED | {"analyses": analyses}, kind="analysis")
    job = RecomputeJob(task=task, study=transcript.study, bundle=None, code_dir=None, totals=transcript.encode())
    return job.run(None)
