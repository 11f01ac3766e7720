"""Imports point inwards: words, pure cores, what exchanges decide, shells, node, clusters on one machine, what shows
and measures them, the command line, and what users import.

Read by ast, so imports inside functions count too.
"""

import ast
import functools
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "appliance"
PUBLIC = ROOT / "p2pfl_node"

COMMON, PROTOCOL, CORE, EXCHANGE, CRYPTO, ADAPTER, JOBS, NODE, LOCAL, CLI, START = range(11)
LAYER = {
    "moved_modules": COMMON,
    "common": COMMON,
    "protocol": PROTOCOL,
    "raft": CORE,
    "rounds": CORE,
    "aggregation": CORE,
    "crypto.envelope.header": CORE,
    "crypto.envelope.padding": CORE,
    "validation": EXCHANGE,
    "exchange.factory": EXCHANGE,
    "exchange.sealed.actions": EXCHANGE,
    "exchange.sealed.aggregator": EXCHANGE,
    "exchange.sealed.participant": EXCHANGE,
    "exchange.sealed.anonymous_routing": CORE,
    "exchange.secagg.aggregator": EXCHANGE,
    "exchange.secagg.participant": EXCHANGE,
    "exchange.secagg.cohort_validation": EXCHANGE,
    "crypto": CRYPTO,
    "pki": CRYPTO,
    "mesh": ADAPTER,
    "consensus": ADAPTER,
    "evidence": ADAPTER,
    "storage": ADAPTER,
    "systemd": ADAPTER,
    "http": ADAPTER,
    "site": ADAPTER,
    "trainer": ADAPTER,
    "operator": ADAPTER,
    "exchange": JOBS,
    "config": JOBS,
    "node": NODE,
    "node.core": NODE,
    "sdk": NODE,
    "local": LOCAL,
    "cli": CLI,
    "__main__": START,
}
"""The most precise name counts. ``node.core`` joins the cores and is as pure as they are (``PURE``)."""

PURE = {name for name, layer in LAYER.items() if layer in (CORE, EXCHANGE)} | {"node.core"}
IMPURE_MODULES = {
    *("socket", "ssl", "asyncio", "threading", "multiprocessing", "subprocess", "time", "datetime", "os", "pathlib"),
    *("tempfile", "shutil", "logging", "secrets", "random", "torch", "aiohttp", "cryptography"),
}
MAY = {
    # They are handed their source of randomness, and name its type: random.Random. Its functions stay forbidden.
    ("raft", "random"),
    ("exchange.sealed.anonymous_routing", "random"),
}

NEIGHBOURS = {
    # Whole files, durable and atomic: the one way to write, so that no shell invents a second one (invariant 9).
    ("trainer", "storage.files"),
    ("trainer", "storage.checksummed"),
    ("pki", "storage.files"),
    # Secrets are read by one function, which refuses a file that others may read too.
    ("consensus", "storage.secret_files"),
    ("pki", "storage.secret_files"),
    # The driver of consensus is the shell that keeps its promise "durable, then send": it owns log and socket.
    ("consensus", "storage.wal"),
    ("evidence", "storage"),
    # Both APIs are HTTP on Unix sockets.
    ("operator", "http"),
    ("site", "http"),
    # A model goes from the disk to the trainer, and an update from the trainer to the disk, without a stop on its way.
    ("site", "storage"),
    # The trainer has no other way to the node, and systemd watches it as it watches the node.
    ("trainer", "site"),
    ("trainer", "systemd"),
}
"""Shells that may know another shell, and why. All else goes through node."""

FORBIDDEN_MODULES = {"pickle", "marshal", "shelve", "dill", "cloudpickle", "joblib"}
MAY_PICKLE = {("local.simulation", "joblib")}
"""Between a process and those that it starts: through pipes, and nothing that came from the network or the disk."""
FORBIDDEN_CALLS = {"eval", "exec", "torch.load", "numpy.load", "np.load", "__import__"}


@functools.cache
def _modules() -> list[tuple[str, ast.Module]]:
    """Return each module's name below the package, and its tree."""
    modules = []
    for file in sorted(PACKAGE.rglob("*.py")):
        parts = file.relative_to(PACKAGE).with_suffix("").parts
        name = ".".join(part for part in parts if part != "__init__")
        modules.append((name, ast.parse(file.read_text(), str(file))))
    return modules


@functools.cache
def _imports(tree: ast.Module) -> list[str]:
    """Return the dotted name of everything imported: of a module, or of a name in a module."""
    names = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports are absolute"
            names += [f"{node.module}.{alias.name}" for alias in node.names]
    return names


def _part(module: str) -> str:
    """Return the part of the product that a module belongs to, by the most precise name in LAYER."""
    names = module.split(".")
    found = next((".".join(names[:size]) for size in (3, 2, 1) if ".".join(names[:size]) in LAYER), None)
    assert found is not None, f"{module} belongs to no layer: name its part in LAYER"
    return found


def _own_imports() -> Iterator[tuple[str, str]]:
    """Yield (importing module, imported name), both below the package; the package itself holds only its version."""
    for module, tree in _modules():
        for name in _imports(tree):
            if name.split(".")[0] == "appliance" and name != "appliance.__version__" and module:
                yield module, name.removeprefix("appliance.")


def test_imports_point_inwards_or_stay_at_home() -> None:
    wrong = []
    for module, name in _own_imports():
        part, other = _part(module), _part(name)
        at_home = module.split(".")[0] == name.split(".")[0]
        neighbour = any((part, name[: len(allowed)]) == (user, allowed) for user, allowed in NEIGHBOURS)
        if not at_home and not neighbour and LAYER[other] >= LAYER[part]:
            wrong.append(f"{module} imports {name}")
    assert wrong == []


def test_nothing_at_home_makes_a_core_impure() -> None:
    """What shares a folder with shells must not import them: envelopes' format, and the node's core."""
    own = set(_own_imports())
    wrong = [
        f"{module} imports {name}"
        for module, name in own
        if _part(module) in PURE and _part(name) not in {*PURE, "common", "protocol"}
    ]
    assert wrong == []


def test_only_the_nodes_core_and_the_validator_know_more_than_one_core() -> None:
    """Exchanges are parts of a round that can take each other's place: what they have in common is in ``rounds``."""
    wrong = [
        f"{module} imports {name}"
        for module, name in _own_imports()
        if _part(module) in PURE - {"node.core", "validation"} and _core(name) not in {"", _core(module), "rounds"}
    ]
    assert wrong == []
    assert not [module for module, name in _own_imports() if _core(module) == "rounds" and _core(name) == "exchange"]


def _core(name: str) -> str:
    """Return the core that a module or a name belongs to; nothing if it belongs to none."""
    return name.split(".", maxsplit=1)[0] if _part(name) in PURE else ""


def test_what_only_the_sealed_exchange_needs_is_known_to_nobody_else() -> None:
    """Stems, tokens, windows and receipts: the other exchange has none, and rounds don't depend on them."""
    allowed = {
        "exchange.factory",
        "exchange.aggregator_jobs",
        "exchange.participant_jobs",
        "node.dispatcher",
        "node.wiring",
    }
    wrong = [
        f"{module} imports {name}"
        for module, name in _own_imports()
        if name.startswith("exchange.sealed") and "sealed" not in module and module not in allowed
    ]
    assert wrong == []


def test_cores_do_no_io_and_know_no_clock_thread_or_chance() -> None:
    wrong = []
    for module, tree in _modules():
        if not module or _part(module) not in PURE:
            continue
        for name in _imports(tree):
            top = name.split(".")[0]
            if top in IMPURE_MODULES and (_part(module), top) not in MAY:
                wrong.append(f"{module} imports {name}")
        # A generator that is handed in is called as self._random.uniform: a module's function as random.uniform.
        wrong += [
            f"{module} calls {call}" for call in _calls(tree) if call.startswith("random.") and call != "random.Random"
        ]
        wrong += [f"{module} awaits" for node in ast.walk(tree) if isinstance(node, ast.AsyncFunctionDef | ast.Await)]
        wrong += [f"{module} calls {call}" for call in _calls(tree) if call in {"open", "print", "input"}]
    assert wrong == []


def _calls(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            yield ast.unparse(node.func)


def test_words_import_only_words_and_no_shell_of_the_system() -> None:
    # common.clock holds the two clocks of the product beside their protocols; settings name files as paths.
    may = {("common.clock", "time"), ("common.clock", "datetime"), ("common.settings", "pathlib")}
    for module, tree in _modules():
        if module and _part(module) in {"common", "protocol"}:
            tops = {name.split(".")[0] for name in _imports(tree)}
            assert not {top for top in tops & IMPURE_MODULES if (module, top) not in may}, module


def test_nothing_is_unpickled_or_evaluated() -> None:
    """Invariant 8, for the product; the archives of data sets included."""
    wrong = []
    for module, tree in _modules():
        found = {name.split(".")[0] for name in _imports(tree)} & FORBIDDEN_MODULES
        wrong += [f"{module} imports {name}" for name in found if (module, name) not in MAY_PICKLE]
        wrong += [f"{module} calls {call}" for call in _calls(tree) if call in FORBIDDEN_CALLS]
    assert wrong == []


def test_torch_lives_in_the_trainer_alone() -> None:
    users = {
        module.split(".")[0]
        for module, tree in _modules()
        if {"torch", "torchvision"} & {name.split(".")[0] for name in _imports(tree)}
    }
    assert users == {"trainer"}


def test_what_users_import_only_passes_on_what_the_product_has() -> None:
    """So a task is of the same class by both names, and the product needs no second package."""
    assert not [name for _, tree in _modules() for name in _imports(tree) if name.startswith(PUBLIC.name)]
    trees = [ast.parse(file.read_text()) for file in PUBLIC.glob("*.py")]
    assert not [node.name for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


@pytest.mark.parametrize(
    ("names", "needed"),
    [("p.Site, p.Work, p.NodeGoneError, p.RoundOverError", {"numpy"}), ("p.Node", {"numpy", "msgspec"})],
)
def test_a_program_that_talks_to_its_node_does_not_import_torch(names: str, needed: set[str]) -> None:
    """Nor the daemon's libraries: it may run where only the client is installed."""
    script = f"import sys, p2pfl_node as p; {names}; print(*sys.modules)"
    ran = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=True)
    loaded = set(ran.stdout.split())
    assert {"numpy", "torch", "aiohttp", "cryptography", "msgspec", "click"} & loaded == needed
    client = tomllib.loads((ROOT / "packaging" / "client" / "pyproject.toml").read_text())["tool"]["setuptools"]
    ours = {
        name for name in loaded if name.startswith("appliance.") and Path(ROOT, f"{name.replace('.', '/')}.py").exists()
    }
    assert ours <= set(client["py-modules"])


def test_import_paths_of_release_0_2_give_the_same_classes():
    script = (
        "from appliance.steering.node import Node; from appliance.words.errors import OperatorError;"
        "import appliance.words.errors, p2pfl_node as p;"
        "assert (Node, OperatorError, appliance.words.errors.NodeGoneError) == (p.Node, p.OperatorError, p.NodeGoneError)"
    )
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)


def test_every_exception_is_used() -> None:
    """A permission that nothing needs is one that nobody would miss when it is abused."""
    own = set(_own_imports())
    for part, name in NEIGHBOURS:
        assert any(_part(module) == part and imported.startswith(name) for module, imported in own), (part, name)
    for part, library in MAY:
        assert any(
            library in {name.split(".")[0] for name in _imports(tree)}
            for module, tree in _modules()
            if module and _part(module) == part
        ), (part, library)
