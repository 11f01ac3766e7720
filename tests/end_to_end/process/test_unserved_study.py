"""A round does not wait for a site whose only program serves another study."""

import pytest

from appliance.common.absence_reasons import ABSENCE_TEXTS
from p2pfl_node import Node
from tests.end_to_end.process.script_cluster import ScriptCluster

PROGRAM = """
import numpy
from p2pfl_node import Site

for work in Site().work({study!r}, initial={{"w": numpy.zeros(2, "f4")}}):
    work.submit(work.weights, samples=1)
"""
SEALED = {"exchange": "sealed", "trusted_sites": True}


@pytest.mark.release
def test_site_reports_an_unserved_study_and_still_starts_and_trains_its_own(tmp_path):
    programs = [["-c", PROGRAM.format(study=study)] for study in (None, None, "other")]
    with ScriptCluster.started(tmp_path) as cluster, cluster.run(*programs):
        cluster.start_study("s", SEALED, quorum=2, last=1000, interval_s=1.0, deadline_s=600.0, grace_s=2.0)
        trained = cluster.wait(lambda: [each for each in cluster["node0"].lineage("s") if each.study_round], "a model")
        assert trained[0].absent == {"node2": ABSENCE_TEXTS["trainer"]}
        [problem] = [each for each in cluster["node2"].status().problems if each.node == "node2"]
        assert problem.kind == "fault-trainer"
        assert "no program serves this study" in problem.what

        cluster.client = Node(cluster["node2"].config_path)
        cluster.start_study("other", SEALED)
        cluster.client.pause("s")
        cluster.finish("other")
        assert cluster["node2"].status().faults == []
