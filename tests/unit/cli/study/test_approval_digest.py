"""The digest that study show prints identifies one study."""

import re
import shlex
import warnings

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.protocol.settings import Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import SiteView
from p2pfl_node import Node
from tests.unit.drafting.new_helpers import CONFIG, make_cluster, run, write_table
from tests.unit.node.api.entries import details

# A birthday search over the seeds found these two, whose digests share 48 bits.
REVIEWED = Study("a", training=Training(seed=4600452), rounds=Rounds(last=10), privacy=Privacy("sum", epsilon=1.0))
OTHER = replace(REVIEWED, training=Training(seed=46011104), privacy=Privacy("sealed", trusted_sites=True))


def serve(monkeypatch, study):
    found = details(study)
    found = replace(found, view=replace(found.view, sites={"node0": SiteView.missing("approval")}))
    monkeypatch.setattr(NodeApi, "studies", lambda _, **__: [found])


@pytest.fixture
def requests(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_table({})
    make_cluster()
    serve(monkeypatch, REVIEWED)
    monkeypatch.setattr(NodeApi, "reviews", lambda _: {})
    submitted = []
    monkeypatch.setattr(NodeApi, "submit_request", lambda _, request: submitted.append(request))
    return submitted


def test_printed_command_approves_only_the_reviewed_study(requests, monkeypatch):
    assert REVIEWED.digest[:19] == OTHER.digest[:19]
    command = re.search(r".*study approve .*\n.*--digest .*", run("study", "show", "a", *CONFIG).output)[0]
    assert max(map(len, command.splitlines())) <= 80
    for study, status in ((OTHER, 1), (REVIEWED, 0)):
        serve(monkeypatch, study)
        assert CliRunner().invoke(main, shlex.split(command.replace("\\\n", ""))[1:]).exit_code == status
    assert [request.digest for request in requests] == [REVIEWED.digest]


@pytest.mark.parametrize(("label", "digits"), [("", 12), ("sha256:", 0), ("sha256:", 39), ("", 40), ("sha256:", 64)])
def test_prefix_below_160_bits_approves_with_a_warning(requests, label, digits):
    digest = label + REVIEWED.digest.removeprefix("sha256:")[:digits]
    assert ("unsafe" in run("study", "approve", "a", "--digest", digest, *CONFIG).stderr) == (digits < 40)
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
        Node(CONFIG[1]).approve("a", digest)
    is_warned = any("unsafe" in str(warning.message) for warning in caught)
    assert (is_warned, len(requests)) == (digits < 40, 2)
