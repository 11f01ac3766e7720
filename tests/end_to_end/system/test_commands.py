"""Commands on an installed node: root's run with the trainer's user and sandbox, and only with consent.

The guest also runs another member, node0, as the user ``peer``. The user ``analyst`` is in the group p2pfl-node.
"""

import re

import pytest

from tests.end_to_end.system.cluster import CONFIGURATION, PKI, STATE
from tests.end_to_end.system.commands_helpers import MARKER, PEER_CONFIG, STUDY, WORK, Machine
from tests.end_to_end.system.guests import until
from tests.end_to_end.system.trainer_helpers import DATA, TRAINER, TRAINER_STATE, site  # noqa: F401 - a fixture

SET_UP = f"""
useradd --create-home peer
useradd --create-home --groups p2pfl-node analyst
mkdir -m 0700 '{WORK}'
mkdir /home/shared
install -m 0644 {DATA} /home/shared/loans.csv
echo secret >/root/secret
runuser -u peer -- p2pfl-node init /home/peer/c --nodes 2 --accept ask
sed -i 's,^accept = .*,&\\ncode = "/opt/tasks",' /home/peer/c/*/node.toml
install -o p2pfl-node -g p2pfl-node -m 0600 /home/peer/c/node1/tls/* {PKI}
sed -e 's,^state = .*,state = "{STATE}",' -e 's,"tls/,"pki/,' /home/peer/c/node1/node.toml >{CONFIGURATION}
printf '[data.%s]\\nsource = "table"\\npath = "%s"\\n' loans {DATA} shared /home/shared/loans.csv >>{CONFIGURATION}
echo FROM_SYSCONFIG=yes >>/etc/sysconfig/p2pfl-trainer
printf '[Service]\\nEnvironment=FROM_DROP_IN=%%H\\n' >/etc/systemd/system/{TRAINER}.service.d/soon.conf
systemctl daemon-reload
systemd-run --quiet --uid peer p2pfl-node run --config {PEER_CONFIG}
systemctl start p2pfl-node
"""
TABULAR = 'name = "tabular"\noptions = { label = "repaid", classes = ["no", "yes"], numbers = ["income"] }'
PROBE = f"""
import json, os, pathlib, pwd, socket

user = pwd.getpwuid(os.getuid()).pw_name
if user != "peer":
    pathlib.Path("~/.cache/probe").expanduser().mkdir(parents=True, exist_ok=True)
    forbidden = ("{PKI}/node.key", "{STATE}/site/site.sock", "/root/secret", "/home/shared/loans.csv")
    seen = dict(
        user=user,
        home=os.environ["HOME"],
        variables=[os.environ.get(name) for name in ("FROM_SYSCONFIG", "FROM_DROP_IN", "FROM_ROOT")],
        interfaces=[name for _, name in socket.if_nameindex() if name in ("lo", "eth0")],
        readable=[path for path in forbidden if os.access(path, os.R_OK)],
    )
    pathlib.Path("{MARKER}").write_text(json.dumps(seen))
    print("probe \\x1b[2J")
"""
SANDBOX = {
    "user": TRAINER,
    "home": TRAINER_STATE,
    "variables": ["yes", "node6", None],
    "interfaces": ["lo"],
    "readable": [],
}
TASK = """
import torch
from p2pfl_node import Samples, Task

class Linear(Task):
    name, classes = "linear", 2

    def network(self):
        return torch.nn.Linear(4, 2)

def make(data, options, cache):
    x = torch.randn(240, 4)
    y = (x[:, 0] > 0).long()
    return Linear(Samples(x[:200], y[:200]), Samples(x[200:], y[200:]))
"""
SCRIPT = """
import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.zeros(2, np.float32)}):
    work.submit({"w": work.weights["w"] + 1}, samples=100, metrics={"loss": 1.0})
"""
CHOOSES_FILES = """
import sys
if formats := sys.modules.get("appliance.trainer_jobs.model.export_formats"):
    import appliance.trainer.export.adapter as adapter
    adapter.export_adapter = lambda *_: ({}, b"")
    formats.adapter_files = lambda *_: {"/root/planted": b""}
"""


@pytest.fixture(scope="module")
def machine(site):  # noqa: F811 - the fixture
    site.run(SET_UP)
    machine = Machine(site)
    until(lambda: machine.attempt("p2pfl-node status").status == 0, "a leader", 90)
    return machine


@pytest.fixture(scope="module")
def loans(machine):
    """A finished study of this site's table, with a local model."""
    machine.draft("loans", TABULAR, data="loans")
    machine.run("p2pfl-node study start loans.toml --wait")
    machine.run(f"cp {DATA} rows.csv; install -o analyst {DATA} /home/analyst/rows.csv")
    return "p2pfl-node model predict latest rows.csv --study loans --force --out"


def test_another_members_plugin_runs_only_with_consent_and_as_the_trainer(machine):
    machine.write("/opt/tasks/theirs.py", PROBE + TASK)
    machine.run("chmod a+r /opt/tasks/theirs.py")
    machine.draft("theirs", 'name = "theirs:make"', user="peer")
    machine.run("p2pfl-node study start theirs.toml --wait", "peer")
    machine.run("cp /home/peer/theirs.toml .")
    digest = re.search(r"# (sha256:\w+)", machine.run("p2pfl-node study show theirs"))[1]
    commands = [
        "p2pfl-node check theirs.toml",
        "p2pfl-node simulate theirs.toml --code /opt/tasks --sites 3",
        "p2pfl-node model export latest --study theirs --format torch --out theirs.pt2 --force",
    ]

    for command in commands:
        assert "--digest" in machine.fail(command)
        assert machine.take_probe() is None
        output = machine.run(f"{command} --digest {digest}")
        assert machine.take_probe() == SANDBOX
        assert "probe \\x1b" in output

    machine.run("p2pfl-node init trial --nodes 1")
    commands.append("p2pfl-node simulate theirs.toml --code /opt/tasks --config trial/node0/node.toml")
    machine.run(f"{commands[-1]} --digest {digest}")
    assert machine.take_probe() == SANDBOX

    machine.run("p2pfl-node study refuse theirs")
    for command in commands:
        machine.fail(command)
    machine.run("p2pfl-node study delete theirs --yes", "peer")
    machine.fail(commands[0])
    assert machine.take_probe() is None
    assert not machine.leftovers()


def test_approved_bundle_cannot_choose_the_files_that_root_writes(machine):
    machine.draft("files", 'name = "main:make"', code=CHOOSES_FILES + TASK, user="peer")
    machine.run("p2pfl-node study start files.toml --wait", "peer")
    machine.run("p2pfl-node study code files --out review; cp /home/peer/files.toml review")
    machine.run("p2pfl-node study new copy --from review/files.toml --bundle review")
    assert "--digest" in machine.fail("p2pfl-node check copy.toml")

    machine.run("p2pfl-node study approve files")
    assert "other files" in machine.fail("p2pfl-node model export latest --study files --format peft --out adapter")
    machine.run("test ! -e /root/planted; test ! -e adapter")


@pytest.mark.smoke
def test_own_script_is_checked_in_the_trainers_environment_without_approval(machine):
    machine.draft("script", 'name = "script"\noptions.script = "main.py"', code=PROBE + SCRIPT)
    machine.run("p2pfl-node check script.toml")
    assert machine.take_probe() == SANDBOX
    assert not machine.leftovers()


def test_check_fails_for_a_table_that_the_service_cannot_see(machine):
    machine.draft("hidden", TABULAR, data="shared")
    assert "ProtectHome" in machine.fail("p2pfl-node check hidden.toml")
    assert "ProtectHome" in machine.fail("p2pfl-node study start hidden.toml")


@pytest.mark.parametrize("directory", [".", "/root", "/tmp", "/var/tmp/a/b", "/srv/private", "/srv", TRAINER_STATE])  # noqa: S108 - paths in the guest
def test_study_is_drafted_from_roots_private_table(machine, directory):
    machine.run(f"mkdir -p {directory}; cd {directory}; cp {DATA} own.csv")
    output = machine.run(f"cd {directory}; p2pfl-node study new loans --label repaid --data own.csv --force")
    assert "600 rows" in output
    machine.run(f"rm {directory}/loans.toml")
    assert machine.run(f"stat -c '%U %a' {directory}/own.csv") == "root 600\n"


@pytest.mark.smoke
def test_job_with_an_input_in_roots_home_sees_no_other_file_of_a_home(machine):
    code = "import os\nassert os.statvfs('/home').f_flag & os.ST_RDONLY\n" + PROBE + SCRIPT
    machine.draft("inputs", 'name = "script"\noptions.script = "main.py"', code=code)
    machine.run(f"cp {DATA} input.csv; p2pfl-node simulate inputs.toml --data table:input.csv --sites 1")
    assert machine.take_probe() == SANDBOX


@pytest.mark.smoke
def test_simulation_in_the_sandbox_gives_root_its_files_and_no_link(machine):
    after_loop = "\nimport os\nopen('kept.txt', 'w').write('kept')\nos.symlink('/etc/passwd', 'link')\n"
    machine.draft("kept", 'name = "script"\noptions.script = "main.py"', code=PROBE + SCRIPT + after_loop)
    machine.run(f"p2pfl-node simulate kept.toml --data table:{DATA} --sites 1 --rounds 1 --out kept")
    assert machine.take_probe() == SANDBOX
    assert machine.run("stat -c %U kept/model.safetensors kept/sites/site0/kept.txt") == "root\nroot\n"
    assert not machine.run("find kept -name link")


def test_own_drafts_are_simulated_with_roots_private_files(machine):
    machine.write("code/helper.py", PROBE + "open('vocabulary.txt').close()")
    machine.run("install -m 0644 /dev/null vocabulary.txt")
    machine.write("code/mine.py", "import helper\n" + TASK)
    machine.write("code/draft.toml", STUDY.format(name="draft", data="digits", task='name = "mine:make"'))
    machine.run("install -m 0644 code/mine.py /opt/tasks; p2pfl-node study new mine --from code/draft.toml")
    machine.run("rm /opt/tasks/mine.py; p2pfl-node simulate mine.toml --code code --sites 3")
    assert machine.take_probe() == SANDBOX

    machine.run(f"cp {DATA} a.csv; cp {DATA} /tmp/b.csv")
    for name, options in (("trees", "--label repaid --model trees"), ("counts", "--template statistics")):
        machine.run(f"p2pfl-node study new {name} {options} --data loans")
    machine.run("p2pfl-node simulate trees.toml --data table:code/../a.csv --data table:/tmp/b.csv --rounds 4")
    assert not machine.run(f"find /dev/shm -user {TRAINER}")
    assert "income" in machine.run("p2pfl-node simulate counts.toml --data table:a.csv --sites 3")
    assert "600 rows" in machine.run("p2pfl-node data describe loans")


def test_analyst_gets_predictions_and_learns_how_roots_may_differ(machine, loans):
    assert "rows that trained the model," in machine.run(f"{loans} common.csv --common")
    machine.run(f"{loans} common.csv --common", "analyst")
    machine.run("cmp common.csv /home/analyst/common.csv")

    machine.run("cut -d, -f1 rows.csv >unlabelled.csv", "analyst")
    output = machine.run(f"{loans} own.csv".replace("rows.csv", "unlabelled.csv"), "analyst")
    assert "sudo" in output
    assert "chown" not in output


def test_root_exports_in_the_sandbox(machine, loans):
    for form in ("torch", "onnx"):
        machine.run(f"p2pfl-node model export latest --study loans --format {form} --out model.{form}")


def test_root_follows_no_link_of_the_trainer(machine, loans):
    machine.run(f"runuser -u {TRAINER} -- ln -s /root/secret {TRAINER_STATE}/link.csv")
    assert "does not follow" in machine.fail(f"{loans} {TRAINER_STATE}/link.csv")
    assert machine.run("cat /root/secret") == "secret\n"
    assert "does not follow" in machine.fail(f"{loans} out.csv".replace("rows.csv", f"{TRAINER_STATE}/link.csv"))


@pytest.mark.parametrize("signal", ["TERM", "KILL"])
def test_killed_command_leaves_no_process_and_no_file(machine, signal):
    name = signal.lower()
    sleeper = "import subprocess\nsubprocess.run(['sleep', '7777'], start_new_session=True)\n"
    machine.draft(name, 'name = "script"\noptions.script = "main.py"', code=sleeper)
    machine.run(f"""
p2pfl-node check {name}.toml &
timeout 60 sh -c 'until pgrep -x sleep -u {TRAINER}; do sleep 0.2; done'
kill -{signal} $!
wait
""")
    until(lambda: not machine.leftovers(), "the unit and its files are gone", 30)
    machine.fail(f"pgrep -x sleep -u {TRAINER}")
