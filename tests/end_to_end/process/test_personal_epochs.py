"""A script's personal epochs on real nodes: they outlast kills, and ``model export --own`` gives their result."""

import contextlib
import os
import re
import shutil
import signal
import zipfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(900)

SCRIPT = """
import os, sys, time
from pathlib import Path
import torch
from torch import nn
from p2pfl_node import federate

folder = Path(sys.argv[1])
torch.manual_seed(0)
rows = torch.randn(64, 3)
model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.05)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=6)

def loss():
    return (model(rows) - rows[:, :1]).square().mean()

for epoch in federate(model, lambda: {"loss": loss()}, train_samples=64, val_samples=64, keep=[optimizer, scheduler],
                      epochs=6, personal_epochs=int(sys.argv[2]), local=["3"]):
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()
    scheduler.step()
    with (folder / "epochs").open("a") as file:
        print(epoch, os.getpid(), file=file)
    if (folder / f"fail-{epoch}").exists():
        raise MemoryError
    while (folder / f"hold-{epoch}").exists():
        sum(range(100_000))
        time.sleep(0.01)
torch.save(model.state_dict(), folder / "model.pt")
"""


class Run:
    """One study. Its script stays in each epoch of ``held`` until ``release``."""

    def __init__(self, cluster, name, *, held=(), personal_epochs=4, rounds=2):
        self.cluster = cluster
        self.name = name
        self.folder = cluster.work_dir / name
        self.folder.mkdir()
        (self.folder / "epochs").touch()
        for epoch in held:
            (self.folder / f"hold-{epoch}").touch()

        script = cluster.work_dir / "code" / "train.py"
        cluster.run("study", "new", name, script, "--rounds", rounds, "--all-sites", "--", self.folder, personal_epochs)
        path = cluster.work_dir / f"{name}.toml"
        path.write_text(re.sub(r"(?m)^interval_s = .*", "interval_s = 0.0", path.read_text()))
        cluster.run("study", "start", path)

    def starts_of(self, epoch):
        """Return the ID of each process that has begun the epoch."""
        return [int(pid) for pid in re.findall(rf"(?m)^{epoch} (\d+)\n", (self.folder / "epochs").read_text())]

    def wait_in(self, epoch, starts=1):
        until(lambda: len(self.starts_of(epoch)) >= starts, f"start {starts} of epoch {epoch}", within_s=200)
        return self.starts_of(epoch)[-1]

    def release(self, epoch):
        (self.folder / f"hold-{epoch}").unlink()

    def notes(self):
        return " ".join(self.cluster.view(self.name).notes)

    def export(self):
        until((self.folder / "model.pt").exists, "the script's end", within_s=200)
        self.cluster.run("study", "wait", self.name)
        self.cluster.run("model", "export", "--study", self.name, "--own", "--out", self.folder / "own")
        exported = load_file(self.folder / "own")
        saved = torch.load(self.folder / "model.pt")
        torch.testing.assert_close(exported, saved, rtol=0, atol=0, check_dtype=False)
        return saved


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("personal")
    (folder / "code").mkdir()
    (folder / "code" / "train.py").write_text(SCRIPT)
    with contextlib.closing(BundleCluster(folder, 1, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def restart_trainer(cluster):
    cluster._trainer.kill()
    cluster._trainer.wait()
    cluster._trainer = None
    cluster._start_trainer()


def has_ended(pid):
    return not os.path.exists(f"/proc/{pid}")


@pytest.mark.release
def test_extension_ends_the_personal_epochs_and_gives_the_model_of_the_longer_study(cluster):
    expected = Run(cluster, "longer", personal_epochs=2, rounds=4).export()

    run = Run(cluster, "extended", held=[3])
    pid = run.wait_in(3)
    script = cluster.work_dir / "amended" / "train.py"
    script.parent.mkdir()
    amend = ["study", "amend", "extended", script, "--rounds", 4, "--", run.folder, 2]
    script.write_text(SCRIPT.replace("optim.Adam", "optim.RMSprop"))
    assert "--reset RMSprop" in cluster.invoke(*amend).stdout
    assert not has_ended(pid)

    script.write_text(SCRIPT)
    cluster.run(*amend)
    until(lambda: has_ended(pid), "the first revision's script ends")
    run.wait_in(3, starts=2)
    assert not (run.folder / "model.pt").exists()
    run.release(3)
    torch.testing.assert_close(run.export(), expected, rtol=0, atol=0)


@pytest.mark.release
def test_kills_of_the_script_the_trainer_and_the_node_leave_the_model_unchanged(cluster):
    expected = Run(cluster, "calm").export()

    run = Run(cluster, "killed", held=[3, 4, 5])
    pid = run.wait_in(3)
    until(lambda: "personal epochs" in run.notes(), "the status names them")
    assert "not done" in cluster.invoke("model", "export", "--study", "killed", "--own", "--out", "early").stdout
    os.kill(pid, signal.SIGKILL)
    run.release(3)

    run.wait_in(4)
    restart_trainer(cluster)
    run.wait_in(4, starts=2)
    run.release(4)

    run.wait_in(5)
    cluster["node0"].kill()
    run.release(5)
    cluster["node0"].start()
    cluster.wait_leader()

    torch.testing.assert_close(run.export(), expected, rtol=0, atol=0)
    assert [len(run.starts_of(epoch)) for epoch in range(6)] == [1, 1, 1, 2, 2, 1]
    status = cluster.run("status")
    print(status)
    assert "personalized" in status
    assert "personalized" in cluster.run("study", "show", "calm")


@pytest.mark.release
def test_script_with_only_local_layers_has_an_own_model(cluster):
    Run(cluster, "local", personal_epochs=0).export()


@pytest.mark.release
def test_failing_script_is_given_up_until_the_trainer_restarts(cluster):
    run = Run(cluster, "failing", held=[2])
    (run.folder / "fail-3").touch()
    run.release(2)
    until(lambda: "restart the trainer" in run.notes(), "the trainer gives up", within_s=300)
    assert "MemoryError" in run.notes()
    assert len(run.starts_of(3)) == 4

    (run.folder / "fail-3").unlink()
    restart_trainer(cluster)
    run.export()


@pytest.mark.release
@pytest.mark.parametrize("command", ["refuse", "delete"])
def test_refusal_and_deletion_end_them(cluster, command):
    run = Run(cluster, command, held=[3])
    pid = run.wait_in(3)
    until(lambda: "personal epochs" in run.notes(), "the status names them")
    cluster.run("study", command, run.name, *["--yes"] * (command == "delete"))
    until(lambda: has_ended(pid), "the script ends")
    assert not run.starts_of(4)


@pytest.mark.release
def test_state_that_a_restore_has_removed_is_named(cluster, tmp_path):
    run = Run(cluster, "restored", held=[3])
    pid = run.wait_in(3)
    until(lambda: "personal epochs" in run.notes(), "the status names them")
    cluster._trainer.kill()
    until(lambda: has_ended(pid), "the script ends")
    [pending] = cluster.work_dir.rglob("restored.personal")
    shutil.rmtree(pending.parent)
    cluster.invoke("backup", str(tmp_path / "backup.zip"))
    with zipfile.ZipFile(tmp_path / "backup.zip") as backup:
        saved = {Path(name).name for name in backup.namelist() if "programs/restored-" in name}
    for path in cluster.work_dir.rglob("programs/restored-*/*"):
        if path.is_file() and path.name not in saved:
            path.unlink()
    restart_trainer(cluster)

    until(lambda: "a restore has" in run.notes(), "the status names the cause")
    for words in (["study", "wait", run.name], ["model", "export", "--study", run.name, "--own", "--out", "lost"]):
        assert "a restore has" in " ".join(cluster.invoke(*words).stdout.split())
