"""``study prepare --weights`` installs exactly the pinned files, and a site looks there before ``studies.code``."""

import os
import stat
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.config.prepared import prepared_directory
from appliance.protocol.settings import IMAGE_TASK, TaskSettings
from appliance.study_setup import prepared_weights
from appliance.study_setup.prepared_weights import install_weights, remove_unused_weights, site_code_directory
from appliance.trainer.loading.task_code import find_files_error

FILES = {"models/base/config.json": b"{}", "models/base/deep/model.safetensors": b"weights"}


def pinning(files):
    digests = {name: compute_digest(content) for name, content in files.items()}
    return TaskSettings("script", options={"script": "train.py"}, bundle=compute_digest(b"code"), files=digests)


TASK = pinning(FILES)


def write(directory, files=FILES, without=""):
    for name, content in files.items():
        path = directory / name.removeprefix(without)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    return directory


def read(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture
def config(tmp_path):
    return SimpleNamespace(state=tmp_path / "state", studies=SimpleNamespace(code=tmp_path / "tasks"))


@pytest.fixture
def prepared(config):
    return prepared_directory(config)


@pytest.mark.parametrize("without", ["", "models/", "models/base/"])
def test_files_are_installed_once_from_any_directory_above_them(tmp_path, config, prepared, without):
    source = write(tmp_path / "source", without=without)
    (source / "README.md").write_text("not pinned")
    assert site_code_directory(config, TASK) == config.studies.code

    assert install_weights(TASK, [source], prepared)
    assert read(site_code_directory(config, TASK)) == FILES
    assert not install_weights(TASK, [source], prepared)
    assert not install_weights(TASK, [], prepared)


@pytest.mark.parametrize("given", ["", "snapshots/0a1b"])
def test_links_of_a_hugging_face_snapshot_become_files(tmp_path, config, prepared, given):
    model = tmp_path / "models--org--base"
    for number, (name, content) in enumerate(FILES.items()):
        write(model, {f"blobs/{number}": content})
        link = model / "snapshots/0a1b" / name.removeprefix("models/base/")
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(model / f"blobs/{number}")

    install_weights(TASK, [model / given], prepared)
    (model / "blobs/0").write_text("changed")
    assert read(site_code_directory(config, TASK)) == FILES


@pytest.mark.parametrize("given", ["", "model.safetensors"])
def test_image_task_gets_a_single_file_of_any_name(tmp_path, config, prepared, given):
    task = TaskSettings(IMAGE_TASK, files={"resnet18.safetensors": compute_digest(b"weights")})
    write(tmp_path, {"model.safetensors": b"weights"})
    install_weights(task, [tmp_path / given], prepared)
    assert read(site_code_directory(config, task)) == {"resnet18.safetensors": b"weights"}
    assert site_code_directory(config, task).stat().st_mode & stat.S_IXOTH  # an analyst's export reads it


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_follows_no_link_to_a_private_file_of_another_user(tmp_path, prepared):
    source = write(tmp_path / "source")
    private = tmp_path / "private"
    (source / "models/base/config.json").rename(private)
    (source / "models/base/config.json").symlink_to(private)
    private.chmod(0o600)
    os.chown(source, 12345, 12345)
    with pytest.raises(OperatorError, match="private"):
        install_weights(TASK, [source], prepared)

    os.chown(private, 12345, 12345)
    assert install_weights(TASK, [source], prepared)


def test_group_can_read_and_nobody_can_write_the_files_whatever_the_umask(tmp_path, config, prepared):
    source = write(tmp_path / "source")
    (source / "models/base/config.json").chmod(0o4700)
    umask = os.umask(0o077)
    try:
        install_weights(TASK, [source], prepared)
    finally:
        os.umask(umask)

    modes = {path: stat.S_IMODE(path.stat().st_mode) for path in (prepared, *prepared.rglob("*"))}
    assert modes.pop(site_code_directory(config, TASK)) == 0o750
    assert {mode for path, mode in modes.items() if path.is_dir()} == {0o755}
    files = {path.name: mode for path, mode in modes.items() if path.is_file()}
    assert files == {"config.json": 0o555, "model.safetensors": 0o444}


@pytest.mark.parametrize("fault", ["missing", "other", "pipe", "broken link"])
def test_source_without_a_pinned_file_installs_nothing(tmp_path, prepared, fault):
    source = write(tmp_path / "source")
    file = source / "models/base/deep/model.safetensors"
    file.unlink()
    if fault == "other":
        file.write_text("other")
    if fault == "pipe":
        os.mkfifo(file)
    if fault == "broken link":
        file.symlink_to(tmp_path / "absent")

    with pytest.raises(OperatorError, match=r"model\.safetensors"):
        install_weights(TASK, [source], prepared)
    assert not prepared.exists()


def test_file_that_changes_before_it_is_copied_installs_nothing(tmp_path, prepared, monkeypatch):
    copy = prepared_weights._copy

    def change_and_copy(original, target):
        original.path.write_text("other")
        copy(original, target)

    monkeypatch.setattr(prepared_weights, "_copy", change_and_copy)
    with pytest.raises(OperatorError):
        install_weights(TASK, [write(tmp_path / "source")], prepared)
    assert not list((prepared / "weights").iterdir())


def test_name_that_leaves_the_directory_is_rejected(tmp_path, prepared):
    write(tmp_path, {"outside": b"weights"})
    task = TaskSettings(IMAGE_TASK, files={"../outside": compute_digest(b"weights")})
    with pytest.raises(OperatorError, match=r"task\.files"):
        install_weights(task, [tmp_path], prepared)


def test_damaged_copy_is_named_and_replaced(tmp_path, config, prepared):
    source = write(tmp_path / "source")
    install_weights(TASK, [source], prepared)
    directory = site_code_directory(config, TASK)
    (directory / "models/base/config.json").unlink()

    with pytest.raises(OperatorError, match=r"config\.json"):
        install_weights(TASK, [], prepared)
    assert install_weights(TASK, [source], prepared)
    assert read(directory) == FILES
    assert list(directory.parent.iterdir()) == [directory]


def test_studies_with_other_files_of_one_name_coexist_until_one_is_not_needed(tmp_path, config, prepared):
    other_files = dict.fromkeys(FILES, b"other")
    other = pinning(other_files)
    install_weights(TASK, [write(tmp_path / "one")], prepared)
    install_weights(other, [write(tmp_path / "other", other_files)], prepared)
    unused = site_code_directory(config, other)
    assert read(unused) == other_files
    staging = write(unused.with_name(".staging"), {"left by a killed run": b"1"})

    assert remove_unused_weights([TASK], prepared) == {staging: 1, unused: 10}
    assert read(site_code_directory(config, TASK)) == FILES
    assert site_code_directory(config, other) == config.studies.code


def test_installed_module_keeps_its_directory(tmp_path, config, prepared):
    source = write(tmp_path / "source")
    install_weights(TASK, [source], prepared)
    plugin = TaskSettings("module:create", code=compute_digest(b"code"), files=TASK.files)
    assert site_code_directory(config, plugin) == config.studies.code
    for task in (plugin, replace(TASK, files={})):
        with pytest.raises(OperatorError, match="--weights"):
            install_weights(task, [source], prepared)


def test_error_about_missing_or_other_files_names_the_command(tmp_path):
    other = write(tmp_path / "other", dict.fromkeys(FILES, b"other"))
    for directory in (None, tmp_path, other):
        assert find_files_error(TASK, directory).command[2:] == ("prepare", "NAME", "--weights", "DIR")
