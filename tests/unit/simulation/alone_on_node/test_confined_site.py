"""A script that trains alone can open its own directories, and not those of the study's run."""

from unittest.mock import MagicMock

from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Machine, TaskSettings
from appliance.protocol.study import Study
from appliance.simulation.alone_on_node.confined_site import ConfinedSite, Directories
from appliance.site.client import SOCKET
from appliance.trainer.confinement.boundary import trainer_boundary
from appliance.trainer.confinement.view import Access, find_access, resolve_view
from appliance.trainer.loading.workspace import alone_state_path, alone_workspace_path, kept_state_path, workspace_path
from appliance.trainer.programs.site_settings import SiteSettings


def test_script_opens_neither_another_dataset_nor_the_state_of_the_study(tmp_path):
    study = Study(name="s", task=TaskSettings(name="script", data="own"))
    datasets = {"own": Data(path=tmp_path / "own"), "other": Data(path=tmp_path / "other")}
    config = MagicMock(data=datasets, trainer=Machine(), state=tmp_path / "state", studies=MagicMock(code=None))
    trainer = tmp_path / "trainer"
    settings = SiteSettings(data=datasets["own"], machine=Machine(), boundary=trainer_boundary(config, study, trainer))
    state = alone_state_path(trainer, study.digest)
    directories = Directories(root=state, workspace=alone_workspace_path(trainer, study), scratch=tmp_path)
    state.mkdir(parents=True)

    bundle = Bundle({"train.py": ""})
    site = ConfinedSite(study, bundle, settings, directories, name="a", data=MagicMock(), supervise=MagicMock())
    view = resolve_view(site.settings.boundary)

    opened = [tmp_path / "own", directories.workspace, directories.kept_state, state / SOCKET]
    closed = [tmp_path / "other", workspace_path(trainer, study), kept_state_path(trainer, study), state / "progress"]
    assert {find_access(view, path) for path in opened} == {Access.FULL}
    assert {find_access(view, path) for path in closed} == {Access.NONE}
