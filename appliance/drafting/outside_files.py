"""Finds the code and configuration that a script names, and that lie outside its bundle's directory."""

import os
import re
from pathlib import Path

from appliance.common.shell import format_command
from appliance.study_setup.bundle_files import CODE_SUFFIXES
from appliance.trainer.programs.module_names import find_imports

_QUOTED_PATH = re.compile(r"""["'](?:\./)?(?P<up>\.\./)?(?P<first>\.?\w[\w.-]*)[/"']""")


def advise_on_outside_files(source: Path, script: str, text: str) -> str:
    """Return the options that bundle what a script with this text names outside ``source``; empty if it names nothing.

    The script's project is the working directory if that contains ``source``, and otherwise the parent of ``source``.
    """
    directory = source.resolve()
    is_below = Path.cwd() in directory.parents
    root = Path.cwd() if is_below else directory.parent

    names = {match["first"] for match in _QUOTED_PATH.finditer(text) if is_below or match["up"]}
    if is_below:
        for module in find_imports([source / script]):
            package, _, _ = module.partition(".")
            names |= {package, f"{package}.py"}

    outside = [name for name in sorted(names) if name and not os.path.exists(source / name)]
    hidden = [name for name in outside if name.startswith(".") and name != ".env" and os.path.isfile(root / name)]
    code = [name for name in outside if not name.startswith(".") and has_code_file(root / name)]
    if not hidden and not code:
        return ""

    options = ["--bundle", os.path.relpath(root)]
    for name in hidden:
        options += ["--include", name]
    return (
        f"{script} names {', '.join([*code, *hidden])}, but the bundle has only the files in {source}. If the sites "
        f"need more, add {format_command(options)}"
    )


def has_code_file(path: Path) -> bool:
    """Return whether a file, or any file in a directory, has a suffix that a bundle takes by default."""
    if os.path.isfile(path):
        return path.name.endswith(CODE_SUFFIXES)
    return any(name.endswith(CODE_SUFFIXES) for _, _, names in os.walk(path) for name in names)
