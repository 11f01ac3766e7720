"""From bare machines to a LoRA adapter. An analyst proposes a script whose packages and weights no site has."""

import json
import re

import numpy as np
import pytest

from appliance.config.prepared import INSTALLED_PREPARED_DIR as PREPARED
from tests.end_to_end.system import lora
from tests.end_to_end.system.cluster import CONFIGURATION, report, show
from tests.end_to_end.system.commands_helpers import WORK, Machine
from tests.end_to_end.system.control import Control
from tests.end_to_end.system.repository import INSTALL_RHEL_STUB, ROOT
from tests.end_to_end.system.trainer_helpers import TRAINER, TRAINER_STATE

DATA = "/srv/letters"
SET_UP = f"""
{INSTALL_RHEL_STUB}
mkdir '{WORK}' {DATA}
mkdir --mode 1777 {lora.PROBE_RECORDS}
"""
SOURCES = {"p2pfl_node_wheels": str(lora.WHEELS), "p2pfl_node_weights": str(lora.WEIGHTS)}
TEMPLATE = "{{ 1 / 0 }}"
"""The description of each study. Ansible fails if it evaluates what another member has written."""
MAX_ENVIRONMENT_MB = 400
"""A second PyTorch would take far more."""
MODEL = """
import json
from pathlib import Path

from transformers import AutoModelForSequenceClassification, AutoTokenizer, set_seed

set_seed(0)
tokenizer = AutoTokenizer.from_pretrained("base")
tokenizer.pad_token = tokenizer.eos_token
options = {"n_layer": 1, "num_labels": 2, "pad_token_id": tokenizer.eos_token_id}
base = AutoModelForSequenceClassification.from_pretrained("base", **options)


def read(path):
    texts, labels = zip(*json.loads(Path(path).read_text()))
    ids = tokenizer(list(texts), padding=True, return_tensors="pt").input_ids
    return ids, ids.new_tensor(labels)
"""
SCRIPT = """
import os
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model

import probe
import sandbox
from model import base, read
from p2pfl_node import federate

sandbox.record(probe)
model = get_peft_model(base, LoraConfig(r=4, task_type="SEQ_CLS", target_modules=["c_attn"], fan_in_fan_out=True))
ids, labels = read(Path(os.environ["P2PFL_DATA"], "train.json"))
val_ids, val_labels = read(Path(os.environ["P2PFL_DATA"], "val.json"))
optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=3e-3)


@torch.no_grad()
def evaluate():
    return {"loss": model(input_ids=val_ids, labels=val_labels).loss}


for epoch in federate(model, evaluate, train_samples=len(ids), val_samples=len(val_ids), epochs=3):
    model.train()
    for batch in torch.randperm(len(ids)).split(16):
        optimizer.zero_grad()
        model(input_ids=ids[batch], labels=labels[batch]).loss.backward()
        optimizer.step()
"""
PRIVATE_SCRIPT = """
import json

import torch
from peft import LoraConfig, get_peft_model

from model import base, tokenizer
from p2pfl_node import federate, train_private

model = get_peft_model(base, LoraConfig(r=4, task_type="SEQ_CLS", target_modules=["c_attn"], fan_in_fan_out=True))
optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=3e-3)


def make_samples(records):
    for text, label in json.loads(records.files[0].content):
        encoded = tokenizer(text, padding="max_length", max_length=16, return_tensors="pt")
        yield {"input_ids": encoded.input_ids[0], "attention_mask": encoded.attention_mask[0]}, label


def loss_fn(output, labels):
    return torch.nn.functional.cross_entropy(output.logits, labels)


for epoch in federate(model, keep=[optimizer], epochs=2):
    train_private(model, optimizer, make_samples, loss_fn, batch_size=64)
"""
SANDBOX = """
import getpass, json, socket
from pathlib import Path


def can_write(path):
    try:
        path.open("a").close()
    except OSError:
        return False
    return True


def record(probe):
    module = Path(probe.__file__)
    seen = {
        "user": getpass.getuser(),
        "module": str(module),
        "writable": [str(path) for path in (module, module.with_name("new.pth")) if can_write(path)],
        "interfaces": [name for _, name in socket.if_nameindex() if name in ("lo", "eth0")],
    }
    (Path.home() / ".cache").mkdir(exist_ok=True)
    (Path.home() / ".cache" / f"probe-{probe.VERSION}.json").write_text(json.dumps(seen))
"""
LOAD_ADAPTER = """
import torch
from peft import PeftModel

from model import base, read

model = PeftModel.from_pretrained(base, "../adapter").eval()
assert all(tensor.any() for name, tensor in model.named_parameters() if "lora_B" in name)
ids, labels = read("../new.json")
print("accuracy:", (model(input_ids=ids).logits.argmax(1) == labels).float().mean().item())
"""
PRINT_GUARANTEE = """
from p2pfl_node import Node

latest = max(Node().models("private"), key=lambda model: model["version"])
print(latest["guarantee"], latest["model_epsilon"])
"""
SNAPSHOT = f"find {PREPARED}/environments {PREPARED}/weights /etc/p2pfl-node -printf '%p %i %C@\\n' | sort | sha256sum"


def _letters(seed, count):
    """Return short texts as JSON, each with 1 if it is a complaint."""
    rng = np.random.default_rng(seed)
    verdicts = (("great", "perfect", "excellent", "lovely"), ("broken", "terrible", "awful", "useless"))
    rows = []
    for label in rng.integers(2, size=count).tolist():
        thing = rng.choice(["parcel", "card", "loan", "service", "app"])
        rows.append([f"The {thing} was {rng.choice(verdicts[label])}", label])
    return json.dumps(rows)


class Project:
    """Three sites with one administrator, who has the control machine. The analyst works at the first site."""

    def __init__(self, guests, control):
        self.sites = [Machine(guest) for guest in guests]
        self.home = self.sites[0]
        self.control = control
        self.admin_commands = 0

    def as_analyst(self, script):
        return self.home.run(script, "analyst")

    def propose(self, name, rounds, further_options=""):
        options = f"--data letters --weights src/base --rounds {rounds} --all-sites --yes {further_options}"
        self.as_analyst(f"""
notebook/bin/python -m p2pfl_node study new {name} src/train.py {options}
sed -i -e '/^description = /d' -e '/^name = "{name}"/a description = "{TEMPLATE}"' {name}.toml
p2pfl-node study propose {name}.toml
""")

    def review(self, name):
        self.admin_commands += 1
        return self.home.run(f"p2pfl-node study show {name}")

    def options(self, name):
        """Review a study, and return the variables that name it."""
        digest = re.search(r"--digest (\w+)", self.review(name))[1]
        return {"p2pfl_node_study_name": name, "p2pfl_node_study_digest": digest}

    def prepare(self, **variables):
        self.admin_commands += 1
        return self.control.play("prepare_study.yml", **variables)

    def refusal(self, **variables):
        """Run the playbook where it must fail without a change, and return its output on one line."""
        refused = self.control.play_failing("prepare_study.yml", **variables)
        assert refused.changed == 0, refused.output
        return " ".join(refused.output.split())

    def at_each(self, script):
        return [site.run(script).strip() for site in self.sites]

    def processes(self):
        return [show(site.guest, "MainPID", unit=unit) for site in self.sites for unit in ("p2pfl-node", TRAINER)]


def _add_analyst(project):
    manual = (ROOT / "docs/operations/rhel.md").read_text()
    (create_notebook,) = re.findall(r"(?s)python3.11 -m venv ~/notebook\n.*?p2pfl-node\.pth", manual)
    project.home.run("useradd --create-home --groups p2pfl-node analyst")
    project.as_analyst(f"""
{create_notebook}
notebook/bin/pip install --quiet --no-index --find-links /mnt/wheels peft probe==1.0
mkdir src
cp -R /mnt/weights/base src
""")
    for name, text in {"train": SCRIPT, "model": MODEL, "sandbox": SANDBOX}.items():
        project.home.write(f"src/{name}.py", text, "analyst")


@pytest.fixture(scope="module")
def project(lab, tmp_path_factory):
    """Three bare guests, which replace those of the earlier tests, after site.yml."""
    lab.down()
    guests = lab.guests[:3]
    guests[0].binds = [f"--bind-ro={lora.FOLDER}:/mnt"]
    control = Control(guests, tmp_path_factory.mktemp("control"))
    control.variables["p2pfl_node_accept"] = "ask"
    project = Project(guests, control)

    for index, site in enumerate(project.sites):
        site.guest.replace()
        site.guest.run(SET_UP)
        site.write(f"{DATA}/train.json", _letters(index, 128))
        site.write(f"{DATA}/val.json", _letters(index + 10, 64))
        site.write(f"{DATA}/0.json", _letters(index + 20, 1))
        site.run(f"cd {DATA}; for number in $(seq 63); do cp 0.json $number.json; done")  # units of a private script
        site.run(f"chmod -R a+rX {DATA}")
        control.hosts[site.guest.name]["p2pfl_node_data"] = {"letters": {"path": DATA, "privacy_unit": "file"}}
    control.play("site.yml")
    project.at_each(f"chgrp -R {TRAINER} {DATA}; chmod -R o= {DATA}")
    _add_analyst(project)

    processes = project.processes()
    yield project
    assert project.processes() == processes, "the project needs no restart"


@pytest.fixture(scope="module")
def letters(project):
    """The variables that name the first study, which the analyst has proposed."""
    project.home.fail(f"cat {DATA}/train.json", "analyst")
    project.home.fail("/usr/lib64/p2pfl-node/bin/python -c 'import peft' 2>/dev/null")
    project.propose("letters", rounds=3)
    return project.options("letters")


def test_site_playbook_fails_for_an_interpreter_or_code_directory_that_does_not_exist(project):
    hosts = project.control.hosts
    project.at_each(f"cp -p {CONFIGURATION} node.toml")
    hosts["node2"]["p2pfl_node_data"]["letters"]["python"] = "/opt/absent/bin/python"
    project.control.settings = {"studies": {"code": "/opt/absent"}}

    refused = project.control.play_failing("site.yml")
    del hosts["node2"]["p2pfl_node_data"]["letters"]["python"]
    project.control.settings = {}
    project.at_each(f"cp -p node.toml {CONFIGURATION}")

    output = " ".join(refused.output.split())
    assert "data.letters.python: /opt/absent/bin/python" in output
    assert "studies.code: /opt/absent" in output


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({"p2pfl_node_study_digest": ""}, "needs all 40 digits"),
        ({"p2pfl_node_study_digest": "0" * 40}, "has another digest"),
        ({"p2pfl_node_weights": "/absent"}, "/absent is not a directory"),
    ],
)
def test_playbook_installs_nothing_with_a_wrong_option(project, letters, variables, cause):
    options = letters | SOURCES | variables
    assert cause in project.refusal(p2pfl_node_approve="true", **options)
    assert project.at_each(f"find {PREPARED} -name '*.py' -o -name '*.safetensors'") == [""] * 3


def test_playbook_approves_nothing_without_the_wheels(project, letters, tmp_path):
    options = letters | SOURCES | {"p2pfl_node_wheels": str(tmp_path)}
    refused = project.control.play_failing("prepare_study.yml", p2pfl_node_approve="true", **options)

    assert "No matching distribution found for peft" in " ".join(refused.output.split())
    assert "node2 has no study letters" in " ".join(refused.output.split())
    assert project.home.run("find /etc/p2pfl-node/approved /var/tmp/ -type f -o -name 'p2pfl-node.*'") == ""


def test_one_playbook_prepares_all_sites_and_the_study_trains(project, letters):
    assert "study prepare letters" in " ".join(project.review("letters").split())

    result = project.prepare(p2pfl_node_approve="true", **letters, **SOURCES)
    assert result.changed == 2 * 3, result.output  # each site installs and approves
    project.as_analyst("timeout 600 p2pfl-node study wait letters")

    size_mb, weights_mb = map(
        int, project.home.run(f"du -sB MB {PREPARED}/{{environments,weights}} | grep -o '^[0-9]*'").split()
    )
    assert size_mb < MAX_ENVIRONMENT_MB
    report(
        f"prepare_study.yml: {result.seconds:.0f} s; the environment takes {size_mb} MB, the weights {weights_mb} MB"
    )


def test_analyst_loads_the_adapter_with_peft(project):
    project.as_analyst("p2pfl-node model export best --study letters --format peft --out adapter")
    project.home.write("new.json", _letters(99, 200), "analyst")
    project.home.write("load.py", LOAD_ADAPTER, "analyst")

    output = project.as_analyst("cd src; ../notebook/bin/python - <../load.py")
    accuracy = float(re.search(r"accuracy: (\S+)", output)[1])
    assert accuracy > 0.9
    report(f"PeftModel.from_pretrained loads the adapter of {lora.MODEL}; its accuracy is {accuracy:.2f}")


def test_script_has_no_network_and_cannot_change_its_environment(project):
    for seen in map(json.loads, project.at_each(f"cat {TRAINER_STATE}/.cache/probe-1.0.json")):
        assert seen.pop("module").startswith(f"{PREPARED}/environments/")
        assert seen == {"user": TRAINER, "writable": [], "interfaces": ["lo"]}

    # The permissions suffice, also where systemd can't mount the sandbox.
    writable = f"find {PREPARED} ! -type l \\( ! -user root -o -perm /go=w \\)"
    assert project.at_each(writable) == [""] * 3


def test_second_run_changes_and_uploads_nothing(project, letters):
    before = project.at_each(SNAPSHOT)
    result = project.prepare(p2pfl_node_approve="true", **letters, **SOURCES)

    assert result.changed == 0, result.output
    assert project.at_each(SNAPSHOT) == before
    upload = re.search(r"Upload the wheels and the weights(.*?)TASK", result.output, re.DOTALL)[1]
    assert "ok:" not in upload
    report(f"prepare_study.yml, second run: {result.seconds:.0f} s")


def test_further_study_with_another_version_takes_at_most_three_commands(project):
    project.as_analyst("notebook/bin/pip install --quiet --no-index --find-links /mnt/wheels probe==2.0")
    project.propose("further", rounds=1)

    project.admin_commands = 0
    project.prepare(p2pfl_node_approve="true", **project.options("further"), **SOURCES)
    project.as_analyst("timeout 600 p2pfl-node study wait further")

    assert project.admin_commands <= 3
    assert project.at_each(f"ls {TRAINER_STATE}/.cache/probe-*.json | wc -l") == ["2"] * 3
    assert project.at_each(f"find {PREPARED}/environments -name probe.py | wc -l") == ["2"] * 3
    assert project.at_each(f"find {PREPARED}/weights -name model.safetensors | wc -l") == ["1"] * 3
    report(f"a further study took the administrator {project.admin_commands} commands for all sites")


def test_private_script_trains_on_the_prepared_sites_within_its_epsilon(project):
    project.home.write("src/train.py", PRIVATE_SCRIPT, "analyst")
    project.propose("private", rounds=2, further_options="--epsilon 8 --batch-size 64")

    project.prepare(p2pfl_node_approve="true", **project.options("private"), **SOURCES)
    project.as_analyst("timeout 600 p2pfl-node study wait private")

    project.home.write("guarantee.py", PRINT_GUARANTEE, "analyst")
    kind, epsilon = project.as_analyst("notebook/bin/python guarantee.py").split()
    assert kind == "private"
    assert 4 < float(epsilon) <= 8


def test_pth_file_of_a_wheel_has_run_only_in_the_sandbox(project):
    # The analyst's own environment shows that the probe works.
    assert project.at_each(f"ls {lora.PROBE_RECORDS}") == ["analyst", "", ""]
