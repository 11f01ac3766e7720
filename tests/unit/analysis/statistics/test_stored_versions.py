"""An auditor recomputes each version's result from its totals, without being told the version."""

import lzma
from pathlib import Path

import pytest

from appliance.analysis.versions import VERSIONS
from appliance.protocol.transcript import Transcript
from tests.unit.analysis.statistics.sites import CURVES, DECLARED, analyze, model, patients
from tests.unit.analysis.statistics.stored_versions_helpers import recompute

STORED = Path(__file__).with_name("totals_of_0_4.xz")
"""The transcript of release 0.4 for ``ANALYSES`` on ``patients()``, in which one site is too small for its own fit."""
ANALYSES = [
    CURVES,
    model("cox", ph_test=True, by="stage"),
    model("poisson", robust=True),
    model("linear", ["x", "z", "time", "visits"], site_estimates=True),
]


def test_totals_of_release_0_4_give_its_bytes():
    transcript = Transcript.decode(lzma.decompress(STORED.read_bytes()))
    assert recompute(ANALYSES, transcript) == transcript.result


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_first_sum_tells_the_version(version):
    analyses = [model("poisson")]
    transcript = analyze(patients(), *analyses, **DECLARED, version=version).transcript
    assert recompute(analyses, transcript) == transcript.result
