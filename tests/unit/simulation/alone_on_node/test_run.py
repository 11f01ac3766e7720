"""A run of training alone yields, continues with the same result, and notices changed data. Its node is a fake."""

import contextlib
import signal
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.bundle import Bundle
from appliance.protocol.model_metadata import FINAL_EVALUATION
from appliance.protocol.settings import Data, Machine, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Amends, Study
from appliance.simulation.alone_on_node import run
from appliance.site.alone_orders import AloneOrder, AloneOrders
from appliance.site.work_orders import WorkOrder
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.programs.program_data import ProgramData
from appliance.trainer.programs.site_settings import SiteSettings

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

EPOCH = """
    with (folder / "epochs").open("a") as file:
        print(epoch, file=file)
    while (folder / f"hold-{epoch}").exists():
        time.sleep(0.01)
"""
HEAD = "import pathlib, sys, time\nfolder = pathlib.Path(sys.argv[1])\n"
KEEPS_STATE = f"""{HEAD}
import torch
from p2pfl_node import federate

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0, momentum=0.5)
evaluate = lambda: dict(loss=model(torch.ones(1)).item())
for epoch in federate(model, evaluate, train_samples=50, val_samples=20, keep=[optimizer], epochs=4, personal_epochs=1):
    optimizer.zero_grad()
    (-model(torch.ones(1))).backward()
    optimizer.step(){EPOCH}"""
LOSES_STATE = f"""{HEAD}
import numpy as np
from p2pfl_node import Site

step = 0
for work in Site().work(initial=dict(w=np.zeros(1))):
    epoch = work.study_round
    step += work.epochs{EPOCH}
    w = work.weights["w"]
    work.submit(dict(w=w + step), samples=50, metrics=dict(loss=float(w[0])), validation_samples=20)
"""


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A trainer's directory, and a node that has other work while the script is held in an epoch."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "rows").write_text("1")
    data = Data(path=tmp_path / "data")
    site = SimpleNamespace(results=[], held=None, listed={"is_idle": False})
    site.setup = MagicMock(
        directory=tmp_path / "trainer",
        socket=tmp_path / "node" / "site" / "socket",
        read_datasets=lambda: {"d": data},
        program_settings=lambda _: SiteSettings(data=data, machine=Machine()),
    )
    site.setup.directory.mkdir()
    site.epochs = lambda: [int(word) for word in (tmp_path / "epochs").read_text().split()]
    (tmp_path / "epochs").touch()

    def fetch_orders(_):
        listed = AloneOrders(orders=[site.order], is_idle=True, may_train=True)
        is_held = site.epochs()[-1:] == [site.held]
        return replace(listed, **site.listed) if is_held else listed

    def train(script, *, held=None, **changes):
        bundle = Bundle({"train.py": script})
        options = {"script": "train.py", "arguments": [str(tmp_path)]}
        task = TaskSettings(name="script", data="d", bundle=bundle.digest, options=options)
        privacy = Privacy(site_metrics="shared", site_gains="shared")
        study = Study(name="s", task=task, rounds=Rounds(last=3, watch="loss"), privacy=privacy, **changes)
        site.order = AloneOrder(ending=study.digest, study=study, started_at=1.0, site="a", rounds=3)
        site.held = held
        monkeypatch.setattr(run, "fetch_bundle", lambda *_: bundle)

        hold = tmp_path / f"hold-{held}"
        hold.touch()
        run.AloneRun(site.setup, site.order).run()
        hold.unlink()

    site.train = train
    monkeypatch.setattr(run, "fetch_orders", fetch_orders)
    monkeypatch.setattr(run, "send_result", lambda _, result: site.results.append(result.record))
    with contextlib.ExitStack() as stack:
        stack.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        yield site


def test_script_that_keeps_its_state_repeats_only_the_unfinished_epoch_also_in_an_amended_study(site):
    digest = Study(name="s").digest
    amends = Amends(revision=2, first=digest, previous=digest)
    site.train(KEEPS_STATE, held=1, amends=amends)
    site.listed = {"may_train": False}
    site.train(KEEPS_STATE, held=3, amends=amends)
    assert not site.results
    site.train(KEEPS_STATE, amends=amends)

    assert site.epochs() == [0, 1, 1, 2, 3, 3]
    assert site.results[0].alone.loss == pytest.approx(1 + 1.5 + 1.75 + 1.875)
    assert not list(site.setup.directory.glob("checkpoint/*"))


@pytest.mark.parametrize("listed", [{"is_idle": False}, {"orders": []}])
def test_script_that_would_lose_its_state_begins_anew(site, listed):
    site.listed = listed
    site.train(LOSES_STATE, held=2)
    assert not site.results
    site.train(LOSES_STATE)

    assert site.results[0].alone.loss == pytest.approx(1 + 2 + 3)


def test_data_that_has_changed_since_the_study_is_not_trained(site, tmp_path):
    site.train(LOSES_STATE, held=0)
    order = WorkOrder(kind=FINAL_EVALUATION, round=0, base=None, study=site.order.study, started_at=1.0)
    ProgramData(site.setup.directory, order, DatasetWatch("d", site.setup.read_datasets))
    (tmp_path / "data" / "rows").write_text("1 2")
    site.train(LOSES_STATE)

    assert [record.state for record in site.results] == ["other rows"]
    assert site.epochs() == [0]


def test_study_that_has_lost_its_approval_does_not_start(site):
    site.setup.approvals.covers_study.return_value = False
    site.setup.approvals.require.side_effect = OperatorError("refused")
    site.train(LOSES_STATE)

    assert not site.epochs()
    assert not site.results


def test_failure_names_the_log_of_its_own_workspace(site):
    with pytest.raises(OperatorError, match=r"\.alone/"):
        site.train("raise KeyError")
