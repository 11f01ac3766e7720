"""What ``test_review.py`` shares with other tests."""

import asyncio

from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.config import template
from appliance.config.config import load
from appliance.consent.approvals import Approvals
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, StudiesSettings, TaskSettings
from appliance.protocol.study import Study
from tests.ports import free_ports
from tests.unit.node.api.entries import details
from tests.unit.node.api.fake import FakeNode, served

BUILT_IN = Study("loans")
CODE = Bundle({"train.py": "noise = 1.1\n"})


def with_code(bundle):
    return Study("loans", task=TaskSettings("script", options={"script": "train.py"}, bundle=bundle.digest))


SCRIPT = with_code(CODE)


class Site:
    """A site that asks before it approves. Its API restarts for each call, so it remembers only what is on disk."""

    def __init__(self, folder):
        [self.file] = create_cluster(folder / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
        data = {"digits": Data(), "biopsies": Data("table", folder / "b.csv", epsilon=2.75)}
        self.config = replace(load(self.file), studies=StudiesSettings(), data=data)
        self.file.write_text(template.render(self.config))
        self.approvals = Approvals.of_node(self.file, self.config.studies)
        self.node = FakeNode()

    def accept_all(self):
        self.config = replace(self.config, studies=StudiesSettings(accept="all"))
        self.file.write_text(template.render(self.config))
        self.approvals = Approvals.of_node(self.file, self.config.studies)

    def propose(self, study, bundle=CODE):
        self.node.details = [details(study)]
        self.node.bundle = lambda _: bundle

    def archive(self, study, name):
        found = details(study)
        self.node.archived_studies = lambda: [replace(found, view=replace(found.view, name=name, is_archived=True))]

    async def call(self, function, *arguments):
        async with served(self.node, self.config.state):
            return await asyncio.to_thread(function, *arguments)

    async def study(self, *words, status=0):
        result = await self.call(CliRunner().invoke, main, ["study", *words, "--config", str(self.file)])
        assert result.exit_code == status, result.output
        return result
