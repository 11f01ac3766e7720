"""Makes a virtual environment around unpacked wheels. No wheel supplies its interpreter, its settings or its record."""

import os
import shlex
import shutil
import stat
from pathlib import Path

import msgspec

from appliance.common.errors import OperatorError
from appliance.environments.pip_process import Interpreter
from appliance.study_setup.prepared_environment import RECORD_FILE, Environment
from appliance.trainer.vision_hook import install_hook

_SHEBANG_BYTES = 512


def assemble(staged: Path, packages: Path, base: Interpreter, environment: Environment) -> None:
    """Create in ``staged`` what will be renamed to ``environment.directory``. Raises OperatorError and OSError."""
    for name in _find_reserved_modules(base):
        if (packages / name).exists() or (packages / f"{name}.py").exists():
            raise OperatorError(f"a wheel would replace the module {name}")

    libraries = staged / base.venv_libraries
    libraries.parent.mkdir(parents=True)
    _copy_tree(packages, libraries)
    (staged / "lib64").symlink_to("lib")

    # Unlike a plain path, ``addsitedir`` also runs the .pth files of the base interpreter.
    lines = [f"import site; site.addsitedir({directory!a})\n" for directory in base.site_directories]
    (libraries / "_p2pfl_base.pth").write_text("".join(lines))
    install_hook(libraries)
    home = Path(base.executable).parent
    (staged / "pyvenv.cfg").write_text(f"home = {home}\ninclude-system-site-packages = false\n")

    commands = staged / "bin"
    commands.mkdir()
    major, minor = base.version
    for name in ("python", f"python{major}", f"python{major}.{minor}"):
        (commands / name).symlink_to(base.executable)
    base_commands = Path(environment.record.base_python).parent
    if str(base_commands) not in os.get_exec_path({}):  # a system's directory stays on PATH
        for script in sorted(base_commands.iterdir()):
            _add_command(commands, script, environment.python)

    record = msgspec.json.encode(environment.record)
    (staged / RECORD_FILE).write_bytes(msgspec.json.format(record) + b"\n")


def _add_command(commands: Path, file: Path, python: Path) -> None:
    """Provide a command of the base interpreter, such as torchrun, so that it has the environment's packages."""
    command = commands / file.name
    if os.path.lexists(command) or not file.is_file() or not os.access(file, os.R_OK | os.X_OK):
        return

    with file.open("rb") as stream:
        head = stream.read(_SHEBANG_BYTES)
    first_line, _, rest = head.partition(b"\n")
    has_python_shebang = first_line.startswith(b"#!") and b"python" in first_line
    if has_python_shebang or rest.startswith(b"'''exec'"):  # pip's form for a long path
        command.write_text(f'#!/bin/sh\nexec {shlex.join([str(python), str(file)])} "$@"\n')
        command.chmod(0o755)
    else:
        command.symlink_to(file)


def _find_reserved_modules(base: Interpreter) -> list[str]:
    modules = ["appliance", "p2pfl_node"]
    if "torch" in base.versions:
        modules.append("torch")
    return modules


def _copy_tree(source: Path, target: Path) -> None:
    """Copy files and directories, without their owners and labels. pip's user keeps no access to a copy."""
    status = source.lstat()
    if stat.S_ISDIR(status.st_mode):
        target.mkdir()
        for child in source.iterdir():
            _copy_tree(child, target / child.name)
        return

    if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1:
        raise OperatorError(f"a wheel has created {source.name!a}, which is a link or a special file")
    with open(os.open(source, os.O_RDONLY | os.O_NOFOLLOW), "rb") as original, target.open("xb") as copy:
        shutil.copyfileobj(original, copy)
    if status.st_mode & stat.S_IXUSR:
        target.chmod(0o755)
