"""Asks Git's own command about a repository's settings and its tracked files."""

import os
import re
import subprocess
from pathlib import Path

from appliance.common.errors import OperatorError

_SYSTEM_CONFIG = "/etc/gitconfig"
_TIMEOUT_S = 30.0
_NAMES_FURTHER_FILE = re.compile(rb"excludesfile|\[\s*include\s*\]", re.IGNORECASE)


def find_exclude_files(root: Path) -> tuple[Path, list[Path]]:
    """Return a repository's ``info/exclude``, and the user's files of patterns, none of which need exist.

    The user's files are the default one and each ``core.excludesFile``, even if a later setting overrides it.

    Raises:
        OperatorError: only Git could tell, and it is missing or refuses the repository.
    """
    default_file = _user_directory() / "ignore"
    repository_file = _run_git(root, "rev-parse", "--git-path", "info/exclude")
    configured = _run_git(root, "config", "--null", "--path", "--get-all", "core.excludesFile")
    if not repository_file or configured is None:
        _require_default_settings(root)
        return root / ".git/info/exclude", [default_file]

    configured_files = [root / name for name in configured.split("\0") if name]
    return root / repository_file.removesuffix("\n"), [default_file, *configured_files]


def may_be_tracked(root: Path, path: Path) -> bool:
    """Return False only if Git confirms that the repository does not track the file."""
    return _run_git(root, "--literal-pathspecs", "ls-files", "--", str(path.relative_to(root))) != ""


def _user_directory() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git")


def _require_default_settings(root: Path) -> None:
    """Raise OperatorError if a repository's patterns may be in other files than the default ones."""
    user_config = os.environ.get("GIT_CONFIG_GLOBAL") or os.path.expanduser("~/.gitconfig")
    files = [Path(_SYSTEM_CONFIG), _user_directory() / "config", Path(user_config), root / ".git/config"]
    readable = [file for file in files if os.path.isfile(file) and os.access(file, os.R_OK)]
    is_configured = any(_NAMES_FURTHER_FILE.search(file.read_bytes()) for file in readable)
    is_linked = os.path.isfile(root / ".git") or os.path.exists(root / ".git/commondir")

    if is_configured or is_linked:
        raise OperatorError(
            f"only Git can tell which files of {root} it ignores, and it is missing or can't read this repository",
            remedy="install Git and make git status work there, or copy the code to a directory outside the repository",
        )


def _run_git(root: Path, *arguments: str) -> str | None:
    """Return the output of a command in the repository at ``root``; None if Git is missing or fails."""
    # In a hook, Git's variables would select another repository.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    environment |= {"GIT_CEILING_DIRECTORIES": str(root.parent), "GIT_CONFIG_SYSTEM": _SYSTEM_CONFIG}
    if user_config := os.environ.get("GIT_CONFIG_GLOBAL"):
        environment["GIT_CONFIG_GLOBAL"] = user_config

    command = ["git", "-c", "core.fsmonitor=", *arguments]  # that setting would run a program of the repository
    try:
        process = subprocess.run(  # noqa: S603 - without a shell
            command, cwd=root, env=environment, capture_output=True, timeout=_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return None

    if process.returncode > 1 or process.returncode < 0:  # 1 means that a setting is absent
        return None
    return os.fsdecode(process.stdout)
