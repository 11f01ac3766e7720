"""Another member's code runs in a command only with this site's consent."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from appliance.config.config import load
from appliance.consent.approvals import Approvals
from appliance.consent.code_origins import ORIGINS_FILE, CodeOrigin, sources_digest, write_origins
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.study_setup.bundle_files import write_bundle
from appliance.study_setup.study_file import render_study
from appliance.trainer.loading.task_code import code_digest
from tests.unit.cli.check.command_helpers import config, fake, invoke  # noqa: F401 - fixtures
from tests.unit.node.api.entries import details
from tests.unit.node.api.fake import served

COMMANDS = {
    "check": ("check", "theirs.toml"),
    "simulate": ("simulate", "theirs.toml", "--code", ".", "--sites", 1),
    "export": ("model", "export", "best", "--study", "digits", "--format", "torch", "--out", "model.pt2"),
}
CODE = "open('ran', 'w').close()\nraise RuntimeError('the test needs no more')\n"

pytestmark = pytest.mark.slow


class Site:
    """A node that asks before it approves, and a study of node1 with a plug-in."""

    def __init__(self, file, node):
        self.file = file
        self.node = node
        text = file.read_text().replace('accept = "all"', f'accept = "ask"\ncode = "{Path.cwd()}"')
        file.write_text(text.replace("\nfirst = ", "\n# first = "))
        self.state = load(file).state
        self.state.mkdir(exist_ok=True)

        Path("their_task.py").write_text(CODE)
        task = TaskSettings("their_task:make", "table", code=code_digest("their_task:make", Path.cwd()))
        self.study = Study("digits", task=task, privacy=Privacy("sealed", trusted_sites=True))
        self.propose()

    def propose(self, by="node1", **changes):
        Path("theirs.toml").write_text(render_study(self.study))
        self.node.details = [replace(details(self.study), view=self.node.details[0].view, by=by, **changes)]

    def record(self, study, *, is_listed=True, sources=None):
        origin = CodeOrigin.of_study(study, by="node1", is_own=False, is_refused=False, is_listed=is_listed)
        write_origins(self.state, [replace(origin, sources=sources)])

    def runs_without_node(self, *arguments):
        Path("ran").unlink(missing_ok=True)
        self.result = invoke(self.file, *arguments)
        assert self.result.exit_code == 1, self.result.output
        return Path("ran").exists()

    async def runs(self, *arguments):
        async with served(self.node, self.state):
            return await asyncio.to_thread(self.runs_without_node, *arguments)


@pytest.fixture
def site(config, fake, tmp_path, monkeypatch):  # noqa: F811 - the fixtures
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return Site(config, fake)


@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
async def test_code_runs_after_approval_or_with_its_digest_until_it_is_refused(site, command):
    digest = site.study.digest
    assert not await site.runs(*command)
    assert not await site.runs(*command, "--digest", digest[:20])
    assert not await site.runs(*command, "--digest", "0" * 64)
    assert await site.runs(*command, "--digest", digest)
    assert not await site.runs(*command)

    Approvals(site.file.parent, "ask").add(site.study, "root")
    assert await site.runs(*command)

    site.propose(refused_by=["node0"])
    assert not await site.runs(*command)
    assert not await site.runs(*command, "--digest", digest)


async def test_renamed_copy_needs_the_same_consent(site):
    site.file.with_name("copy.toml").write_text(render_study(replace(site.study, name="copy")))
    assert not await site.runs("check", site.file.with_name("copy.toml"))
    Approvals(site.file.parent, "ask").add(site.study, "root")
    assert await site.runs("check", site.file.with_name("copy.toml"))


async def test_own_study_and_draft_need_no_approval(site):
    assert site.runs_without_node(*COMMANDS["check"])
    site.propose(by="node0")
    assert await site.runs(*COMMANDS["check"])


async def test_proposal_at_this_site_needs_consent(site):
    site.propose(by="node0")
    [own] = site.node.details
    site.node.details = [replace(own, view=replace(own.view, proposal="pending"))]
    assert not await site.runs(*COMMANDS["check"])
    assert await site.runs(*COMMANDS["check"], "--digest", site.study.digest)


@pytest.mark.parametrize("is_listed", [True, False])
def test_code_stays_foreign_while_the_node_is_down_and_after_a_deletion(site, is_listed):
    site.record(site.study, is_listed=is_listed)
    assert not site.runs_without_node(*COMMANDS["check"])
    assert site.runs_without_node(*COMMANDS["check"], "--digest", site.study.digest)


def test_corrupt_record_is_no_consent(site):
    (site.state / ORIGINS_FILE).write_text("[{")
    assert not site.runs_without_node(*COMMANDS["check"])


def test_app_that_was_written_for_a_review_is_not_recorded(site):
    bundle = Bundle({"pyproject.toml": "", "app.py": CODE, "left-out.json": ""})
    site.record(
        Study("app", task=TaskSettings("flower", "table", bundle=bundle.digest)), sources=sources_digest(bundle)
    )
    write_bundle(bundle, Path("review"))
    site.runs_without_node("study", "new", "mine", "--flower", "review")
    assert "study show app" in site.result.stderr


def test_trainers_container_finds_the_record_beside_the_socket(site):
    site.record(site.study)
    (site.state / "site").mkdir()
    (site.state / ORIGINS_FILE).rename(site.state / "site" / ORIGINS_FILE)
    assert not site.runs_without_node(*COMMANDS["check"])


@pytest.mark.parametrize("added", [{}, {"notes.toml": ""}])
def test_own_study_with_the_same_python_files_is_no_consent(site, added):
    def study_with(files):
        bundle = Bundle({"same_main.py": CODE, **files})
        return replace(site.study, task=TaskSettings("same_main:make", "table", bundle=bundle.digest)), bundle

    origins = []
    for by in ("node0", "node1"):
        study, bundle = study_with({"prepare.sh": by})
        origin = CodeOrigin.of_study(study, by=by, is_own=by == "node0", is_refused=False, is_listed=True)
        origins.append(replace(origin, sources=sources_digest(bundle)))
    write_origins(site.state, origins)

    copy, bundle = study_with({"prepare.sh": "node1", **added})
    Path("copy.toml").write_text(render_study(replace(copy, name="copy")))
    write_bundle(bundle, Path("copy.bundle"))
    assert not site.runs_without_node("check", "copy.toml")
    assert site.runs_without_node("check", "copy.toml", "--digest", origins[1].study)
