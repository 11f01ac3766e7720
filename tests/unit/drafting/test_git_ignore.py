"""A new bundle omits what Git ignores."""

import os
import random
import shlex
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.drafting.git_ignore import IgnoreRules
from appliance.study_setup.bundle_files import read_study_bundle
from appliance.study_setup.study_file import load_study

DIRECTORIES = ["", "a/", "a/b/", "a/b/a/", "b/", "b/x.py/"]
FILES = ["x.yaml", "y.py", "1.py", "#x", "!x", "x ", " x", "ä.py"]
PATTERNS = ["*", "**", "*/", "**/", "/*", "/**", "a", "a/", "/a", "a/*", "a/**", "a/**/", "a/b", "**/b", "a/**/a", "b/"]
PATTERNS += ["*.py", "*.py/", "/y.py", "*/y.py", "**/a/y.py", "x.yaml  ", "?.py", "[xy].*", "[!x].py", "[[:digit:]].py"]
PATTERNS += ["#x", "\\#x", "\\!x", "x\\ ", " x", "ä*", "x\\", "[", "[z-a]", "/", "", "a**"]


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in [*os.environ]:
        if name.startswith("GIT_") or name in ("XDG_CONFIG_HOME", "P2PFL_CONFIG"):
            monkeypatch.delenv(name)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text.encode())


def git(line):
    subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@b", *shlex.split(line)], check=True)


def assert_same_as_git(folder, names):
    command = ["git", "check-ignore", "--no-index", "--stdin", "-z"]
    result = subprocess.run(command, input="\0".join(names), cwd=folder, capture_output=True, text=True, check=False)
    assert result.returncode in (0, 1), result.stderr

    rules = IgnoreRules(Path(folder))
    ignored = {name for name in names if rules.ignores(name)}
    assert ignored == set(result.stdout.split("\0")) - {""}
    return ignored


def new(line):
    result = CliRunner().invoke(main, ["study", "new", *shlex.split(line)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    study = load_study(Path(f"{line.split()[0]}.toml"))
    return read_study_bundle(study, Path()).paths, " ".join(result.output.split())


@pytest.mark.slow
def test_random_rules_ignore_the_same_files_as_git():
    git("init -q")
    names = [directory + file for directory in DIRECTORIES for file in FILES]
    write(dict.fromkeys(names, ""))
    sources = [".gitignore", "a/.gitignore", "a/b/.gitignore", ".git/info/exclude", "../.config/git/ignore"]

    generator = random.Random(0)
    for _ in range(150):
        for source in sources:
            lines = [generator.choice(["", "!"]) + pattern for pattern in generator.sample(PATTERNS, 3)]
            if source == sources[-1]:
                lines = [line.removeprefix("!") for line in lines]
            write({source: generator.choice(["", "\ufeff"]) + generator.choice(["\n", "\r\n"]).join(lines)})
        assert_same_as_git(".", names)
        assert_same_as_git("a", [name.removeprefix("a/") for name in names if name.startswith("a/")])


@pytest.mark.slow
@pytest.mark.parametrize("has_git", [True, False])
def test_tracked_script_that_matches_a_pattern_brings_no_ignored_file(has_git, monkeypatch):
    git("init -q")
    write({".gitignore": "*", "train.py": "", "secrets.yaml": ""})
    git("add -f train.py")
    if not has_git:
        monkeypatch.setenv("PATH", "")

    paths, output = new("s train.py")

    assert paths == ["train.py"]
    assert "ignored secrets.yaml" in output


@pytest.mark.slow
def test_every_file_of_the_users_patterns_applies():
    git("init -q")
    write({"../.gitconfig": "[core]\nexcludesFile = ~/first\nexcludesFile = ~/second"})
    write({"../first": "a.py", "../second": "!a.py\nb.py", "../.config/git/ignore": "c.py"})

    rules = IgnoreRules(Path())

    assert [rules.ignores(name) for name in ("a.py", "b.py", "c.py", "d.py")] == [True, True, True, False]


def test_default_files_of_patterns_apply_without_git(monkeypatch):
    monkeypatch.setenv("PATH", "")
    write({".git/info/exclude": "a.py", "../.config/git/ignore": "b.py"})

    rules = IgnoreRules(Path())

    assert [rules.ignores(name) for name in ("a.py", "b.py", "c.py")] == [True, True, False]


@pytest.mark.parametrize(
    "files",
    [
        {".git/config": "[core]\nexcludesFile = mine"},
        {".git/HEAD": "", "../.gitconfig": "[include]\npath = more"},
        {".git": "gitdir: ../main/.git/worktrees/project"},
    ],
)
def test_settings_that_only_git_can_read_are_an_error_without_git(files, monkeypatch):
    monkeypatch.setenv("PATH", "")
    write(files)

    with pytest.raises(OperatorError):
        IgnoreRules(Path()).ignores("a.py")


@pytest.mark.slow
def test_linked_work_tree_has_the_configured_and_the_repositorys_excludes():
    git("init -q")
    git("commit -q --allow-empty -m first")
    git("worktree add -q ../linked")
    write({"../.gitconfig": "[include]\npath = more", "../more": '[Core]\n\texcludesFile = "~/my rules" ; mine'})
    write({"../my rules": "a.py", ".git/info/exclude": "c.py"})

    assert assert_same_as_git("../linked", ["a.py", "b.py", "c.py"]) == {"a.py", "c.py"}


def test_nested_repository_has_only_its_own_rules():
    write({".git/index": "damaged", ".gitignore": "*.yaml", "lib/.git/info/exclude": "a.py"})
    rules = IgnoreRules(Path())
    assert [rules.ignores(name) for name in ("a.yaml", "lib/a.yaml", "lib/a.py")] == [True, False, True]


def test_bundle_omits_and_lists_ignored_files_unless_they_are_included(monkeypatch):
    monkeypatch.setenv("PATH", "")
    write(dict.fromkeys(["train.py", "secrets.yaml", "conf/base.yaml", "wandb/run/config.yaml"], ""))
    write({".gitignore": "secrets.yaml\nwandb/"})

    paths, output = new("s train.py")
    assert paths == ["conf/base.yaml", "train.py"]
    assert "ignored secrets.yaml, wandb/run/config.yaml" in output

    paths, output = new("t train.py --include secrets.yaml")
    assert paths == ["conf/base.yaml", "secrets.yaml", "train.py"]
    assert "ignores secrets.yaml" in output
    assert new("u --from t.toml")[0] == paths


@pytest.mark.slow
@pytest.mark.parametrize("code", ["demo/train.py", "--bundle demo --task task:create"])
def test_code_that_is_ignored_itself_is_bundled_whole(code):
    git("init -q")
    write({".gitignore": "/demo/"})
    write(dict.fromkeys(["demo/train.py", "demo/conf.yaml", "demo/task/__init__.py"], ""))
    assert new(f"s {code}")[0] == ["conf.yaml", "task/__init__.py", "train.py"]


def test_ignored_modules_that_the_script_imports_are_named_as_options():
    write({"train.py": "from lib import util", "lib/util.py": "from . import more", ".gitignore": "lib/\nbuild/"})
    write(dict.fromkeys(["lib/more.py", "lib/unused.py", "build/lib/util.py"], ""))

    options = "--include lib/more.py --include lib/util.py"
    assert f"Add {options} " in new("s train.py")[1]
    paths, output = new(f"t train.py {options}")
    assert paths == ["lib/more.py", "lib/util.py", "train.py"]
    assert "Warning" not in output
