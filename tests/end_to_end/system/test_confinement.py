"""In the packaged trainer, a study's code opens no other dataset, workspace or ledger, with and without Landlock."""

import pytest

from tests.end_to_end.process.confined_code import SCRIPT, SCRIPT_SETTINGS, TASK, TASK_SETTINGS, probe, study_file
from tests.end_to_end.system.cluster import CONFIGURATION, PKI, install_script, report
from tests.end_to_end.system.guests import until
from tests.end_to_end.system.trainer_helpers import DATA, TRAINER, TRAINER_STATE, site  # noqa: F401 - a fixture

OTHER = "/srv/data/psychiatry/rows"
LEDGER = f"{TRAINER_STATE}/privacy/lock"
WORKSPACE = f"{TRAINER_STATE}/programs/earlier-0123456789ab/output"
HIDDEN = (OTHER, DATA, WORKSPACE, "/srv/data/visits/../psychiatry/rows", "/srv/store/linked", f"{PKI}/node.key")
USABLE = ("/srv/data/visits/rows", "/srv/data/visits/shared", "/srv/data/weights")
SET_UP = f"""
mkdir -p /srv/data/{{visits,psychiatry}} /srv/store
for file in {OTHER} /srv/data/{{visits/rows,psychiatry/shared,weights}} /srv/store/linked; do echo 1 >$file; done
ln -s ../psychiatry/shared /srv/data/visits/shared
ln -s /srv/store/linked /srv/data/psychiatry/linked
runuser -u {TRAINER} -- sh -c 'mkdir -p $(dirname {WORKSPACE} {LEDGER}); touch {WORKSPACE} {LEDGER}'
p2pfl-node init /root/made --nodes 1 --accept ask
touch /root/made/node0/study.toml
{install_script("/root/made/node0")}
printf '[data.%s]\\npath = "%s"\\n' visits /srv/data/visits psychiatry /srv/data/psychiatry \
    loans {DATA} >>{CONFIGURATION}
mkdir /srv/data/notes
for number in $(seq 200); do echo $number >/srv/data/notes/$number; done
printf '[data.notes]\\npath = "/srv/data/notes"\\nprivacy_unit = "file"\\n' >>{CONFIGURATION}
systemctl start p2pfl-node
"""
DROP_IN = f"/etc/systemd/system/{TRAINER}.service.d/landlock.conf"
WITHOUT_LANDLOCK = "[Service]\nSystemCallFilter=~landlock_create_ruleset\n"
WITH_LANDLOCK = "[Service]\nSystemCallFilter=\nSystemCallFilter=~@privileged\n"
"""The guests' libseccomp does not know Landlock's calls, so the unit's list of allowed calls can't name them."""
FINDS_LANDLOCK = "\nimport ctypes\nassert (ctypes.CDLL(None).syscall(444, 0, 0, 1) > 0) == {expected}\n"
WAITS = f"""
import numpy as np, time
from p2pfl_node import Site

for work in Site().work(initial={{"w": np.zeros(2, np.float32)}}):
    is_round = os.path.exists("passed") and "P2PFL_SIMULATION" not in os.environ  # the first pass is only a trial
    pathlib.Path("passed").touch()
    while is_round and not os.path.exists("/srv/store/continue"):
        pathlib.Path("waits").write_text(str(os.getpid()))
        time.sleep(0.1)
    assert not opens("{DATA}")
    open("/srv/data/visits/rows").close()
    work.submit({{"w": work.weights["w"] + 1}}, samples=100, metrics={{"loss": 1 / (1 + work.round)}})
"""
PRIVATE = """
import subprocess, sys, torch
from p2pfl_node import federate, train_private

rows = torch.utils.data.TensorDataset(torch.randn(200, 4), torch.arange(200) % 2)
assert len(list(torch.utils.data.DataLoader(rows, batch_size=100, num_workers=2))) == 2
if "P2PFL_SIMULATION" not in os.environ:
    pathlib.Path("rank.py").write_text("import torch.distributed as d; d.init_process_group('gloo'); d.barrier()")
    options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    subprocess.run([sys.executable, "-m", "torch.distributed.run", *options, "rank.py"], check=True)

model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

def make_samples(records):
    yield torch.ones(4), int(records.files[0].content) % 2

if "P2PFL_SIMULATION" not in os.environ:  # without Landlock, a command can't hide what it reads itself
    assert not opens("/srv/data/notes/1")
for _ in federate(model, lambda units: {"loss": len(list(units))}, keep=[optimizer], epochs=2):
    train_private(model, optimizer, make_samples, torch.nn.functional.cross_entropy, batch_size=20)
"""


@pytest.fixture(scope="module")
def node(site):  # noqa: F811 - the fixture
    site.run(SET_UP)
    until(lambda: "up" in site.run("p2pfl-node status >/dev/null 2>&1 && echo up || true"), "a leader", 90)
    return site


@pytest.fixture(scope="module", params=["systemd", "landlock"])
def means(node, request):
    """Which of the two confines the code."""
    content = WITHOUT_LANDLOCK if request.param == "systemd" else WITH_LANDLOCK
    node.run(f"echo '{content}' >{DROP_IN}; systemctl daemon-reload; systemctl restart {TRAINER}")
    return request.param


def draft(node, name, task, code):
    node.run(f"""
mkdir -p /root/{name}-source; cd /root
cat >{name}-source/main.py <<'END'\n{code}\nEND
cat >draft.toml <<'END'\n{study_file("visits", task)}\nEND
p2pfl-node study new {name} --from draft.toml --bundle {name}-source
""")


def run(node, command):
    """Run a command of root. If it fails, show the trainer's log."""
    log = "journalctl -q --no-pager -n 60 -u 'p2pfl-trainer*' -u 'p2pfl-launcher*' -u 'p2pfl-job*'"
    output = node.run(f"cd /root; {command} 2>&1 || {{ echo FAILED; {log}; }}")
    assert "FAILED" not in output, output
    return output


def wait_until_finished(node, name):
    run(node, f"timeout 150 p2pfl-node study wait {name}")
    assert "unconfined" not in node.run(f"journalctl -q --no-pager -u {TRAINER}")


def count_units(node):
    return len(node.run("systemctl list-units --state=active --no-legend 'p2pfl-job-*'").splitlines())


@pytest.mark.smoke
def test_script_opens_only_its_own_files(node, means):
    name = f"script-{means}"
    code = probe(hidden=[*HIDDEN, LEDGER], unchangeable=[LEDGER, USABLE[1]], usable=USABLE)
    draft(node, name, SCRIPT_SETTINGS, code + FINDS_LANDLOCK.format(expected=means == "landlock") + SCRIPT)

    run(node, f"p2pfl-node check {name}.toml")
    run(node, f"p2pfl-node study start {name}.toml")
    wait_until_finished(node, name)

    assert node.run(f"cat {TRAINER_STATE}/programs/{name}-*/output") == "of this study"
    report(f"with {means}, a script trains, and opens no other dataset, workspace or ledger, also through /proc")


def test_task_opens_only_its_own_files(node, means):
    name = f"task-{means}"
    draft(node, name, TASK_SETTINGS, probe(hidden=HIDDEN, usable=USABLE) + TASK)

    run(node, f"p2pfl-node check {name}.toml")
    run(node, f"p2pfl-node study start {name}.toml")
    wait_until_finished(node, name)
    run(node, f"p2pfl-node model export latest --study {name} --format torch --out {name}.pt2")

    assert count_units(node) == (means == "systemd")
    report(f"with {means}, a task trains and is exported, and opens no other dataset or workspace")


def test_private_script_uses_workers_and_is_charged_in_a_ledger_that_it_cannot_open(node, means):
    name = f"private-{means}"
    code = probe(hidden=[LEDGER, f"{TRAINER_STATE}/privacy/notes.json"]) + PRIVATE
    node.run(f"mkdir /root/{name}; cat >/root/{name}/main.py <<'END'\n{code}\nEND")

    run(node, f"p2pfl-node study new {name} {name}/main.py --data notes --epsilon 8 --batch-size 20 --rounds 2")
    run(node, f"p2pfl-node study start {name}.toml")
    wait_until_finished(node, name)

    assert name in node.run(f"cat {TRAINER_STATE}/privacy/notes.json")
    report(f"with {means}, a private script runs torchrun and a data loader's workers, and is charged")


def test_new_export_of_another_dataset_stays_hidden(node, means):
    name = f"export-{means}"
    node.run("rm -f /srv/store/continue")
    draft(node, name, SCRIPT_SETTINGS, probe(hidden=HIDDEN) + WAITS)
    run(node, f"p2pfl-node study start {name}.toml")

    def find_script():
        return node.run(f"cat {TRAINER_STATE}/programs/{name}-*/waits 2>/dev/null || true")

    script = until(find_script, "the script waits", 120)
    node.run(f"cp -p {DATA} {DATA}.new; mv {DATA}.new {DATA}")
    if means == "systemd":
        until(lambda: find_script() not in ("", script), "the script is started again", 60)
    node.run("touch /srv/store/continue")
    wait_until_finished(node, name)


def test_stopped_trainer_leaves_no_unit(node, means):
    node.run(f"systemctl stop {TRAINER}")
    leftovers = "find /run/systemd/system /var/cache -maxdepth 1 -name 'p2pfl-job-*'"
    until(lambda: not count_units(node) and not node.run(leftovers), "no unit", 30)
    node.run(f"systemctl start {TRAINER}")
