"""Each feature, and what a user would do instead. A case may use what an earlier one has left."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Command:
    """Arguments of ``p2pfl-node``, as typed. ``HERE`` is the working directory, and ``SITES`` names all nodes.

    Attributes:
        until: a file whose creation ends the measurement; by default, the command's exit does.
    """

    line: str
    until: str = ""


@dataclass(frozen=True, slots=True)
class Program:
    """A Python program, with its start and its imports."""

    code: str
    until: str = ""


@dataclass(frozen=True, slots=True)
class Call:
    """A statement in a running notebook, in which ``setup`` has run."""

    statement: str
    setup: str = ""
    repeats: int = 10


Action = Command | Program | Call


@dataclass(frozen=True, slots=True)
class Case:
    """A feature. ``before`` and ``after`` are not measured.

    Attributes:
        is_latency: compare elapsed times instead of CPU times.
    """

    name: str
    action: Action
    alternative_name: str
    alternative: Action
    before: tuple[Action, ...] = ()
    after: tuple[Action, ...] = ()
    is_latency: bool = False


_READ_ONE = "import pandas as pd; frame = pd.read_csv('site0.csv')\n"
_READ_ALL = "import pandas as pd; frame = pd.concat(pd.read_csv(f'site{i}.csv') for i in range(3))\n"
_FEATURES = """\
import lightgbm
x = frame.drop(columns=["died", "days"])
x = x.astype({name: "category" for name in x if name[0] == "c"})
"""
_FIT_TREES = """\
options = {"objective": "binary", "max_depth": 6, "num_leaves": 64, "verbose": -1}
lightgbm.train(options, lightgbm.Dataset(x, frame.died), TREES).save_model("plain.txt")
"""
_LOAD_TREES = _READ_ONE + _FEATURES + "model = lightgbm.Booster(model_file='plain.txt')\n"
_SURVIVAL = """\
import lifelines
frame.describe()
lifelines.KaplanMeierFitter().fit(frame.days, frame.died)
lifelines.CoxPHFitter().fit(frame, "days", "died", formula="c0 + x0 + x1 + x2")
"""
_IMAGE_EPOCH = """\
import torch
from torchvision import datasets, models, transforms
resize = transforms.Compose([transforms.Resize((64, 64)), transforms.ToTensor()])
images = torch.utils.data.ConcatDataset([datasets.ImageFolder(f"images{i}", resize) for i in range(3)])
model = models.resnet18(num_classes=2)
optimizer = torch.optim.AdamW(model.parameters())
for x, y in torch.utils.data.DataLoader(images, 32, shuffle=True):
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()
"""
_PLOTS = """\
import matplotlib.pyplot as plt
scores = model.predict(x)
plt.plot(frame.died.to_numpy()[scores.argsort()].cumsum())
plt.savefig("plain.svg")
"""
_SIX_ROUNDS = """\
import pathlib, re
file = pathlib.Path("trees.toml")
file.write_text(re.sub("(?m)^last = .*", "last = 6", file.read_text()))
"""
_API = """\
import http.client, json, socket
def get(route):
    connection = http.client.HTTPConnection("node")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect("cluster/node0/state/operator.sock")
    connection.request("GET", route)
    response = connection.getresponse()
    assert response.status == 200
    return json.load(response)
"""
_NODE = "from p2pfl_node import Node; node = Node()\n"
_TABLE = "--data table --label died --yes --no-group"
_NEW_COX = f"study new cox {_TABLE} --template statistics --time days --event 1 --term c0 --term x0 --term x1 --term x2"


def _plain_script(*arguments: str, until: str = "", source: str = "src") -> Program:
    code = f"import runpy, sys; sys.argv += {list(arguments)}; runpy.run_path('{source}/train.py')"
    return Program(code, until)


def _plain_trees(count: int) -> Program:
    return Program(_READ_ALL + _FEATURES + _FIT_TREES.replace("TREES", str(count)))


def _new_script(name: str, *, rounds: int = 5, source: str = "src") -> Command:
    options = f"--data table --yes --all-sites --rounds {rounds}"
    return Command(f"study new {name} {source}/train.py {options} -- HERE/began/{name}")


def _view(line: str, route: str) -> Case:
    return Case(
        line.split(" -", maxsplit=1)[0], Command(line), "the API's JSON", Program(f"{_API}print(get({route!r}))")
    )


def _notebook_view(call: str, route: str) -> Case:
    name = call.partition("(")[0]
    return Case(f"Node.{name}", Call(f"node.{call}", _NODE), "the API's JSON", Call(f"get({route!r})", _API))


_DESCRIBE = Program(_READ_ONE + "print(frame.describe(include='all'))")
_ONE_ROW = _NODE + _READ_ONE + "node.predict('trees', frame[:1])"

CASES = (
    Case("data describe", Command("data describe table"), "pandas", _DESCRIBE),
    Case(
        "study new, trees",
        Command(f"study new trees {_TABLE} --exclude days --model trees"),
        "pandas",
        _DESCRIBE,
        after=(Program(_SIX_ROUNDS),),
    ),
    Case("check, trees", Command("check trees.toml"), "LightGBM", _plain_trees(6)),
    Case("simulate, trees", Command("simulate trees.toml SITES"), "LightGBM", _plain_trees(36)),
    Case("study, trees", Command("study start trees.toml --wait"), "LightGBM", _plain_trees(36)),
    Case(
        "model predict",
        Command("model predict best site0.csv --study trees --out scored.csv"),
        "LightGBM",
        Program(_LOAD_TREES + "frame.assign(p=model.predict(x)).to_csv('plain.csv')"),
    ),
    Case(
        "Node.predict, one row",
        Call("node.predict('trees', frame[:1])", _ONE_ROW),
        "LightGBM",
        Call("model.predict(x[:1])", _LOAD_TREES),
    ),
    Case(
        "Node.predict",
        Call("node.predict('trees', frame)", _ONE_ROW, repeats=2),
        "LightGBM",
        Call("model.predict(x)", _LOAD_TREES),
    ),
    Case(
        "model export, LightGBM",
        Command("model export best --study trees --format lightgbm --out trees.txt"),
        "LightGBM",
        Program("import lightgbm; lightgbm.Booster(model_file='plain.txt').save_model('copy.txt')"),
    ),
    Case("study result", Command("study result trees --out report"), "Matplotlib", Program(_LOAD_TREES + _PLOTS)),
    Case(
        "simulate, Cox",
        Command("simulate cox.toml SITES"),
        "lifelines",
        Program(_READ_ALL + _SURVIVAL),
        (Command(_NEW_COX),),
    ),
    Case("study, Cox", Command("study start cox.toml --wait"), "lifelines", Program(_READ_ALL + _SURVIVAL)),
    Case(
        "study new, script",
        _new_script("first"),
        "the script's start",
        _plain_script("began/new", "0"),
    ),
    Case("simulate, script", Command("simulate first.toml SITES"), "PyTorch", _plain_script("began/plain", "5")),
    Case(
        "study start, to the first step",
        Command("study start second.toml", until="began/second"),
        "the script's start",
        _plain_script("began/start", "1", until="began/start"),
        before=(_new_script("second"),),
        after=(Command("study wait second"),),
        is_latency=True,
    ),
    Case(
        "study, script",
        Command("study start first.toml --wait"),
        "PyTorch",
        _plain_script("began/plain", "5"),
    ),
    Case(
        "study, script with federated_sum",
        Command("study start scaled.toml --wait"),
        "PyTorch",
        _plain_script("began/plain", "5", source="scaled"),
        before=(_new_script("scaled", source="scaled"),),
    ),
    Case(
        "study amend, to the first step",
        Command("study amend long -- HERE/began/amended", until="began/amended"),
        "the script's start",
        _plain_script("began/again", "1", until="began/again"),
        before=(_new_script("long", rounds=1000), Command("study start long.toml", until="began/long")),
        after=(Command("study stop long"),),
        is_latency=True,
    ),
    Case(
        "model export, safetensors",
        Command("model export best --study first --out first.safetensors"),
        "safetensors",
        Program("from safetensors.numpy import *; save_file(load_file('first.safetensors'), 'copy.safetensors')"),
    ),
    Case(
        "Node.weights",
        Call("node.weights('first')", _NODE),
        "safetensors",
        Call("load_file('first.safetensors')", "from safetensors.numpy import load_file"),
    ),
    Case(
        "simulate, images",
        Command("simulate images.toml SITES --rounds 1"),
        "torchvision",
        Program(_IMAGE_EPOCH),
        before=(Command("study new images --data images --size 64 --yes"),),
    ),
    Case("--help", Command("--help"), "--version", Command("--version")),
    _view("status", "/v1/status"),
    _view("study list", "/v1/studies"),
    _view("study show first", "/v1/studies"),
    _view("study compare first second", "/v1/studies"),
    _view("model list --study first", "/v1/lineage?study=first"),
    _view("member list", "/v1/members"),
    _view("evidence first", "/v1/lineage?study=first"),
    _notebook_view("studies()", "/v1/studies"),
    _notebook_view("models('first')", "/v1/lineage?study=first"),
    _notebook_view("compare('first', 'second')", "/v1/studies"),
    Case(
        "backup",
        Command("backup node.zip"),
        "a ZIP file",
        Program("import shutil; shutil.make_archive('plain', 'zip', 'cluster/node0')"),
    ),
)
