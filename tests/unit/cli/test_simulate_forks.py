"""A script that ``simulate`` forks behaves like one that starts in a new process."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.simulation.site_group import FORK_SERVERS
from appliance.trainer.programs import fork_client
from appliance.trainer.programs.descendants import find_descendants
from appliance.trainer.programs.environment import link_packages

pytestmark = pytest.mark.slow

SCRIPT = """\
import atexit, json, os, random, signal, subprocess, sys
from pathlib import Path
import numpy as np
import pandas
import torch
from p2pfl_node import federate

site = Path(os.environ["P2PFL_DATA"]).name
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
if sys.argv[1] == "raise":
    raise ValueError("a mistake")
if sys.argv[1] == "crash":
    os.kill(os.getpid(), signal.SIGKILL)

rows = torch.randn(8, 2) + ord(site) / 100
variables = subprocess.check_output(["env", "-0"], text=True)
facts = {
    "draws": [random.random(), np.random.random(), torch.rand(1).item()],
    "arguments": sys.argv[1:],
    "variables": sorted(item.partition("=")[0] for item in variables.split(chr(0))),
    "threads": torch.get_num_threads(),
    "descriptors": sorted(os.readlink(fd).partition(":")[0] for fd in Path("/proc/self/fd").glob("*") if fd.exists()),
    "interrupt": str(signal.getsignal(signal.SIGINT)),
}
for _ in federate(model, lambda: {"loss": model(rows).square().mean().item()}, train_samples=8, val_samples=8,
                  keep=[optimizer], epochs=2):
    for batch in torch.utils.data.DataLoader(rows, batch_size=4, num_workers=1, multiprocessing_context="fork"):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()

print("the end of", site)
Path("secret").write_text(str(torch.initial_seed()))
Path("is_forked").write_text(str(any("fork_server" in word for word in sys.orig_argv)))
atexit.register(Path("facts.json").write_text, json.dumps(facts))
"""


@pytest.fixture(scope="module", autouse=True)
def _project(tmp_path_factory):
    """The tests share one server, which must leave no process behind."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("forks"))
        patch.delenv("P2PFL_CONFIG", raising=False)
        for name in ("code", "a", "b"):
            Path(name).mkdir()
        Path("code/train.py").write_text(SCRIPT)

        before = set(find_descendants())
        with FORK_SERVERS.running():
            yield
        assert set(find_descendants()) <= before


def simulate(*options, argument="train", status=0):
    words = ["simulate", "code/train.py", "--data=a", "--data=b", *options, "--", argument]
    result = CliRunner(env={"PYTEST_CURRENT_TEST": None}).invoke(main, words, catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result.output


def read(run, site, name):
    return Path(run, "sites", site, name).read_text()


def test_forked_scripts_give_the_model_and_see_the_process_that_new_ones_do(monkeypatch):
    output = simulate("--out=forked")
    monkeypatch.setattr(fork_client, "find_preloads", lambda *_: ())
    new_output = simulate("--out=new", "--rounds=2")

    assert Path("forked/model.safetensors").read_bytes() == Path("new/model.safetensors").read_bytes()
    for site in "ab":
        assert (read("forked", site, "is_forked"), read("new", site, "is_forked")) == ("True", "False")
        assert json.loads(read("forked", site, "facts.json")) == json.loads(read("new", site, "facts.json"))
        assert f"{site} | the end of {site}" in output
        assert output.count(f"{site} | ") == new_output.count(f"{site} | ")
    assert read("forked", "a", "secret") != read("forked", "b", "secret")


@pytest.mark.parametrize(("argument", "expected"), [("raise", "a mistake"), ("crash", "was killed")])
def test_the_failure_of_a_forked_script_is_reported(argument, expected):
    assert expected in " ".join(simulate(argument=argument, status=1).partition("Error:")[2].split())


@pytest.mark.parametrize(
    "source",
    [
        "import missing_package",
        "print('a warning')",
        "import os; os.open('/dev/null', os.O_RDONLY)",
        "import threading; threading.Thread(target=threading.Event().wait).start()",
        "import sys; sys.modules['train'] = sys",
    ],
)
def test_imports_that_fail_print_keep_a_resource_or_hide_a_module_are_not_shared(source, monkeypatch):
    def link_with_library(directory):
        link_packages(directory)
        (directory / "library.py").write_text(source)

    monkeypatch.setattr(fork_client, "link_packages", link_with_library)
    monkeypatch.setattr(fork_client, "find_preloads", lambda *_: ("library",))
    environment = {"P2PFL_SEED": "1", "P2PFL_SHARED_FILES": "", "PYTHONUNBUFFERED": "1"}

    servers = fork_client.ForkServers()
    with servers.running():
        assert servers.start(Path("code"), ["train.py"], environment, directory=Path(), output=1, channel=1) is None
