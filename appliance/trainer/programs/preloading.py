"""Decides whether a script may be forked from a process that has already run its imports.

The answer is yes only if its source shows nothing by which the fork would differ from a new process.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

from appliance.trainer.programs.module_names import find_imports

_KNOWN_PACKAGES = sys.stdlib_module_names | {
    "PIL",
    "numpy",
    "p2pfl_node",
    "pandas",
    "safetensors",
    "scipy",
    "sklearn",
    "torch",
    "torchvision",
    "tqdm",
    "yaml",
}
"""Their imports don't depend on the site, and set no variable that configures PyTorch."""
_LATER_IMPORTS = ("torch._dynamo", "p2pfl_node:federate")
"""What the first optimizer and ``federate`` import. The former takes as long as PyTorch itself."""
_ENVIRONMENT_NAMES = frozenset({"environ", "environb", "putenv", "unsetenv"})
_HASHING_NAMES = frozenset({"set", "frozenset", "hash"})
_VIEW_METHODS = frozenset({"keys", "items"})
_ORDERLESS_FUNCTIONS = frozenset({"sorted", "len"})


def find_preloads(code: Path, script: Path) -> tuple[str, ...]:
    """Return what may be imported before the fork, as MODULE or MODULE:NAME; nothing if it needs a new process."""
    files = list(code.rglob("*.py"))
    try:
        trees = {file: ast.parse(file.read_bytes()) for file in {*files, script}}
    except (OSError, SyntaxError, ValueError, RecursionError, MemoryError):  # the script's own start reports it
        return ()

    imported = {_package(name) for name in find_imports(files) if not name.startswith(".")}
    if not imported <= _KNOWN_PACKAGES | find_own_modules(code, script):
        return ()
    if any(_may_change_environment(tree) or _may_depend_on_hash_seed(tree) for tree in trees.values()):
        return ()

    leading = list(_leading_imports(trees[script]))
    if "torch" not in map(_package, leading):
        return ()
    return (*leading, *_LATER_IMPORTS)


def find_own_modules(code: Path, script: Path) -> set[str]:
    """Return the top-level names that a script can import from its bundle."""
    names = set()
    for directory in {code, script.parent}:
        for file in directory.rglob("*.py"):
            entry = file.relative_to(directory).parts[0]
            names.add(entry.removesuffix(".py"))
    return names


def _leading_imports(tree: ast.Module) -> Iterator[str]:
    """Yield the imports of known packages that precede everything else."""
    start = 0 if ast.get_docstring(tree) is None else 1
    for statement in tree.body[start:]:
        if isinstance(statement, ast.Import):
            imports = [alias.name for alias in statement.names]
        elif isinstance(statement, ast.ImportFrom) and not statement.level:
            imports = [f"{statement.module}:{alias.name}" for alias in statement.names]
        else:
            return

        for item in imports:
            if _package(item) not in _KNOWN_PACKAGES:
                return
            yield item


def _package(item: str) -> str:
    module, _, _ = item.partition(":")
    return module.partition(".")[0]


def _may_change_environment(tree: ast.Module) -> bool:
    """A library reads its variables when it is imported, so it would miss a later change."""
    for parent, node in _edges(tree):
        if _name(node) not in _ENVIRONMENT_NAMES:
            continue
        is_lookup = isinstance(parent, ast.Subscript) and isinstance(parent.ctx, ast.Load)
        if not is_lookup and not isinstance(parent, ast.Compare) and _name(parent) != "get":
            return True
    return False


def _may_depend_on_hash_seed(tree: ast.Module) -> bool:
    """Forks share their hash seed. They would hide that ``list(set(labels))`` has another order at each real site."""
    for parent, node in _edges(tree):
        if _is_hashing_name(node) and not _is_called(node, parent):  # as in ``map(hash, words)``
            return True
        if _may_be_set(node) and not _ignores_order(parent):
            return True
    return False


def _is_hashing_name(node: ast.AST) -> bool:
    return isinstance(node, ast.Name) and node.id in _HASHING_NAMES


def _is_called(node: ast.AST, parent: ast.AST) -> bool:
    return isinstance(parent, ast.Call) and parent.func is node


def _may_be_set(node: ast.AST) -> bool:
    if isinstance(node, ast.BinOp):  # as in ``row.keys() - ["label"]``
        return any(isinstance(side, ast.Call) and _name(side.func) in _VIEW_METHODS for side in (node.left, node.right))
    return isinstance(node, ast.Set | ast.SetComp) or _function_name(node) in _HASHING_NAMES


def _ignores_order(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        has_key = any(keyword.arg == "key" for keyword in node.keywords)  # ties keep their order
        return _function_name(node) in _ORDERLESS_FUNCTIONS and not has_key
    return isinstance(node, ast.Compare)


def _edges(tree: ast.Module) -> Iterator[tuple[ast.AST, ast.AST]]:
    for parent in ast.walk(tree):
        for node in ast.iter_child_nodes(parent):
            yield parent, node


def _name(node: ast.AST) -> str:
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        return node.attr
    if isinstance(node, ast.alias):
        return node.name
    return ""


def _function_name(node: ast.AST) -> str:
    """Return the name of the function that a node calls; "" for a method, or if it is no call."""
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        return node.func.id
    return ""
