"""Layering rules: imports point only to lower layers, and the sans-I/O cores stay free of I/O.

``LAYER`` defines the order. The source is parsed with ``ast``, so imports inside functions count too.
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
SECAGG_ARITHMETIC = (
    "exchange.secagg.analysis_sums",
    "exchange.secagg.encoding",
    "exchange.secagg.decoding",
    "exchange.secagg.ranges",
    "exchange.secagg.shards",
)
"""Sans-I/O like the exchange's cores, but built on ``aggregation``."""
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
    "exchange.secagg.attempt": EXCHANGE,
    "exchange.secagg.participant": EXCHANGE,
    "exchange.secagg.cohort_validation": EXCHANGE,
    **dict.fromkeys(SECAGG_ARITHMETIC, EXCHANGE),
    "analysis": CRYPTO,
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
    "scaffold": NODE,
    "tracking": NODE,
    "local": LOCAL,
    "backup": LOCAL,
    "cli": CLI,
    "__main__": START,
}
"""The most specific name applies. ``node.core`` combines the cores and is sans-I/O like them (``PURE``)."""

PURE = {name for name, layer in LAYER.items() if layer in (CORE, EXCHANGE)} | {"node.core"}
IMPURE_MODULES = {
    *("socket", "ssl", "asyncio", "threading", "multiprocessing", "subprocess", "time", "datetime", "os", "pathlib"),
    *("tempfile", "shutil", "logging", "secrets", "random", "torch", "aiohttp", "cryptography"),
}
ALLOWED_IMPURE_IMPORTS = {
    # These receive their generator and import random.Random as its type. Module-level functions stay forbidden.
    ("raft", "random"),
    ("exchange.sealed.anonymous_routing", "random"),
}

ALLOWED_ADAPTER_IMPORTS = {
    # Durable, atomic file writes have one implementation, so that no adapter adds a second one (invariant 9).
    ("trainer", "storage.files"),
    ("trainer", "storage.checksummed"),
    ("pki", "storage.files"),
    # Secrets are read by one function, which rejects a file that other users can read.
    ("consensus", "storage.secret_files"),
    ("pki", "storage.secret_files"),
    # The consensus driver must persist before it sends, so it owns both the log and the socket.
    ("consensus", "storage.wal"),
    ("evidence", "storage"),
    # Both APIs are HTTP on Unix sockets.
    ("operator", "http"),
    ("site", "http"),
    # Models and updates are streamed directly between the disk and the trainer.
    ("site", "storage"),
    # The site API is the trainer's only access to the node, and systemd supervises the trainer too.
    ("trainer", "site"),
    ("trainer", "systemd"),
}
"""Allowed imports between adapters, with reasons. Everything else goes through ``node``."""

FORBIDDEN_MODULES = {"pickle", "marshal", "shelve", "dill", "cloudpickle", "joblib"}
ALLOWED_PICKLE_IMPORTS = {("local.simulation", "joblib")}
"""Only over pipes to its own child processes, and never for data from the network or the disk."""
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


def _component(module: str) -> str:
    """Return the component that a module belongs to: the most specific matching name in ``LAYER``."""
    names = module.split(".")
    component = next((".".join(names[:size]) for size in (3, 2, 1) if ".".join(names[:size]) in LAYER), None)
    assert component is not None, f"{module} belongs to no layer: add it to LAYER"
    return component


def _internal_imports() -> Iterator[tuple[str, str]]:
    """Yield (importing module, imported name), both below the package; the package itself holds only its version."""
    for module, tree in _modules():
        for name in _imports(tree):
            if name.split(".")[0] == "appliance" and name != "appliance.__version__" and module:
                yield module, name.removeprefix("appliance.")


def test_imports_point_to_lower_layer_or_same_package() -> None:
    violations = []
    for module, name in _internal_imports():
        part, other = _component(module), _component(name)
        same_package = module.split(".")[0] == name.split(".")[0]
        is_allowed = any((part, name[: len(allowed)]) == (user, allowed) for user, allowed in ALLOWED_ADAPTER_IMPORTS)
        if not same_package and not is_allowed and LAYER[other] >= LAYER[part]:
            violations.append(f"{module} imports {name}")
    assert violations == []


def test_sans_io_modules_import_only_sans_io_modules() -> None:
    """A sans-I/O module must not import adapters from its own package, as in ``crypto.envelope`` and ``node``."""
    imports = set(_internal_imports())
    violations = [
        f"{module} imports {name}"
        for module, name in imports
        if _component(module) in PURE and _component(name) not in {*PURE, "common", "protocol"}
    ]
    assert violations == []


def test_only_node_core_and_validation_import_several_cores() -> None:
    """Exchanges are interchangeable parts of a round; their shared code is in ``rounds``."""
    violations = [
        f"{module} imports {name}"
        for module, name in _internal_imports()
        if _component(module) in PURE - {"node.core", "validation"}
        and _core(name) not in {"", _core(module), "rounds"}
        and not (module in SECAGG_ARITHMETIC and _core(name) == "aggregation")
    ]
    assert violations == []
    assert not [
        module for module, name in _internal_imports() if _core(module) == "rounds" and _core(name) == "exchange"
    ]


def _core(name: str) -> str:
    """Return the core that a module or name belongs to, or an empty string."""
    return name.split(".", maxsplit=1)[0] if _component(name) in PURE else ""


def test_sealed_exchange_is_imported_only_by_wiring_modules() -> None:
    """Secure aggregation and ``rounds`` do not use anonymous routes, tokens, delivery windows or receipts."""
    allowed = {
        "exchange.factory",
        "exchange.aggregator_jobs",
        "exchange.participant_jobs",
        "node.dispatcher",
        "node.wiring",
    }
    violations = [
        f"{module} imports {name}"
        for module, name in _internal_imports()
        if name.startswith("exchange.sealed") and "sealed" not in module and module not in allowed
    ]
    assert violations == []


def test_cores_use_no_io_clock_threads_or_global_randomness() -> None:
    violations = []
    for module, tree in _modules():
        if not module or _component(module) not in PURE:
            continue
        for name in _imports(tree):
            top = name.split(".")[0]
            if top in IMPURE_MODULES and (_component(module), top) not in ALLOWED_IMPURE_IMPORTS:
                violations.append(f"{module} imports {name}")
        # An injected generator is called as self._random.uniform, a module-level function as random.uniform.
        violations += [
            f"{module} calls {call}" for call in _calls(tree) if call.startswith("random.") and call != "random.Random"
        ]
        violations += [
            f"{module} awaits" for node in ast.walk(tree) if isinstance(node, ast.AsyncFunctionDef | ast.Await)
        ]
        violations += [f"{module} calls {call}" for call in _calls(tree) if call in {"open", "print", "input"}]
    assert violations == []


def _calls(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            yield ast.unparse(node.func)


def test_common_and_protocol_import_no_io_modules() -> None:
    # common.clock implements the two real clocks next to their protocols; settings refer to files as paths.
    allowed = {("common.clock", "time"), ("common.clock", "datetime"), ("common.settings", "pathlib")}
    for module, tree in _modules():
        if module and _component(module) in {"common", "protocol"}:
            tops = {name.split(".")[0] for name in _imports(tree)}
            assert not {top for top in tops & IMPURE_MODULES if (module, top) not in allowed}, module


def test_nothing_is_unpickled_or_evaluated() -> None:
    """Invariant 8, which also covers dataset archives."""
    violations = []
    for module, tree in _modules():
        found = {name.split(".")[0] for name in _imports(tree)} & FORBIDDEN_MODULES
        violations += [f"{module} imports {name}" for name in found if (module, name) not in ALLOWED_PICKLE_IMPORTS]
        violations += [f"{module} calls {call}" for call in _calls(tree) if call in FORBIDDEN_CALLS]
    assert violations == []


def test_only_trainer_imports_torch() -> None:
    users = {
        module.split(".")[0]
        for module, tree in _modules()
        if {"torch", "torchvision"} & {name.split(".")[0] for name in _imports(tree)}
    }
    assert users == {"trainer"}


def test_public_package_only_reexports() -> None:
    """A task therefore has the same class under both import paths, and ``appliance`` needs no second package."""
    assert not [name for _, tree in _modules() for name in _imports(tree) if name.startswith(PUBLIC.name)]
    trees = [ast.parse(file.read_text()) for file in PUBLIC.glob("*.py")]
    assert not [node.name for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


@pytest.mark.parametrize(
    ("names", "needed"),
    [("p.Site, p.Work, p.NodeGoneError, p.RoundOverError", {"numpy"}), ("p.Node", {"numpy", "msgspec"})],
)
def test_client_api_imports_neither_torch_nor_daemon_dependencies(names: str, needed: set[str]) -> None:
    """Nor the daemon's dependencies: the program may run where only the client package is installed."""
    script = f"import sys, p2pfl_node as p; {names}; print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=True)
    loaded = set(result.stdout.split())
    assert {"numpy", "torch", "aiohttp", "cryptography", "msgspec", "click"} & loaded == needed
    client = tomllib.loads((ROOT / "packaging" / "client" / "pyproject.toml").read_text())["tool"]["setuptools"]
    ours = {
        name for name in loaded if name.startswith("appliance.") and Path(ROOT, f"{name.replace('.', '/')}.py").exists()
    }
    assert ours <= set(client["py-modules"])


def test_import_paths_of_release_0_2_give_the_same_classes() -> None:
    script = (
        "from appliance.steering.node import Node; from appliance.words.errors import OperatorError;"
        "import appliance.words.errors, p2pfl_node as p;"
        "assert (Node, OperatorError) == (p.Node, p.OperatorError);"
        "assert appliance.words.errors.NodeGoneError is p.NodeGoneError"
    )
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True)


def test_every_layering_exemption_is_used() -> None:
    """An unused exemption could be abused without anyone noticing."""
    imports = set(_internal_imports())
    for part, name in ALLOWED_ADAPTER_IMPORTS:
        assert any(_component(module) == part and imported.startswith(name) for module, imported in imports), (
            part,
            name,
        )
    for part, library in ALLOWED_IMPURE_IMPORTS:
        assert any(
            library in {name.split(".")[0] for name in _imports(tree)}
            for module, tree in _modules()
            if module and _component(module) == part
        ), (part, library)
