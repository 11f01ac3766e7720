"""A simulation names only the differences from a cluster that can change its result."""

from dataclasses import replace

import pytest

from appliance.jobs.simulation.limits import find_limits
from appliance.jobs.simulation.sites import SimulatedSites
from appliance.protocol.study import Study
from appliance.study_setup.start_rules import ANY_CLUSTER


@pytest.mark.parametrize(("protocol", "differs"), [(4, True), (5, False), (6, False)])
def test_earlier_protocol_is_named_only_if_its_rounds_differ(protocol, differs):
    study = Study(name="digits")
    sites = SimulatedSites(names=["a"], configs=[None])
    cluster = replace(ANY_CLUSTER, protocol=protocol)

    limits = find_limits(study, [], sites, cluster)

    assert any("protocol" in limit for limit in limits) == differs
