"""Loading the bundled digits, and preparing and caching MNIST."""

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest

from appliance.common.errors import OperatorError, StateError
from appliance.protocol.settings import Data
from appliance.trainer.datasets import builtin
from appliance.trainer.datasets.prepare import prepare
from appliance.trainer.datasets.shards import Examples, read_shard
from tests.unit.trainer.mnist import ROOT, needs_mnist

RAW = ("train-images-idx3-ubyte", "train-labels-idx1-ubyte", "t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte")
TRAINING, HELD_OUT = 60, 20


@pytest.fixture
def tiny_mnist(tmp_path: Path) -> Path:
    """Return a directory with 60 training and 20 test images in MNIST's IDX format (http://yann.lecun.com/exdb/mnist/)."""
    raw = tmp_path / "data" / "MNIST" / "raw"
    raw.mkdir(parents=True)
    random = np.random.default_rng(0)
    for part, count in (("train", TRAINING), ("t10k", HELD_OUT)):
        sizes = [count.to_bytes(4, "big"), (28).to_bytes(4, "big"), (28).to_bytes(4, "big")]
        pixels = random.integers(0, 256, count * 784, dtype=np.uint8).tobytes()
        labels = (np.arange(count) % 10).astype(np.uint8).tobytes()
        (raw / f"{part}-images-idx3-ubyte").write_bytes(b"\0\0\x08\x03" + b"".join(sizes) + pixels)
        (raw / f"{part}-labels-idx1-ubyte").write_bytes(b"\0\0\x08\x01" + sizes[0] + labels)
    return tmp_path / "data"


@pytest.fixture
def in_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prepare in this process: a child takes seconds to import torch, and two other tests cover that path."""
    monkeypatch.setattr(builtin, "_run_prepare", prepare)


def rows(part: Examples) -> set[bytes]:
    """Return the images as values that can be compared."""
    return {image.tobytes() for image in part.images}


def test_bundled_digits_have_expected_digest_and_split(tmp_path: Path) -> None:
    digest = hashlib.sha256(builtin._DIGITS.read_bytes()).hexdigest()
    assert digest == "695cc13f82b75e8c6d220b28ec4d7e7a4f7b524e0ce356dd8ed66efcd79eefdf"
    shard = builtin.load(Data(), tmp_path)
    assert (len(shard.training), len(shard.held_out)) == (1437, 360)
    assert set(np.bincount(shard.held_out.labels)) <= {34, 35, 36, 37}
    assert shard.training.images.max() == 255
    assert not rows(shard.training) & rows(shard.held_out)
    assert list(tmp_path.iterdir()) == []


def test_digit_shards_partition_training_and_validation_sets(tmp_path: Path) -> None:
    shards = [builtin.load(Data(shard=number, shards=5, alpha=0.5), tmp_path) for number in range(5)]
    whole = builtin.load(Data(), tmp_path)
    assert [shard.number for shard in shards] == [0, 1, 2, 3, 4]
    assert sum(len(shard.training) for shard in shards) == 1437
    assert set.union(*(rows(shard.training) for shard in shards)) == rows(whole.training)
    assert [len(shard.held_out) for shard in shards] == [72] * 5
    assert set.union(*(rows(shard.held_out) for shard in shards)) == rows(whole.held_out)


def test_too_many_shards_error_names_data_shards(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"data\.shards is 2000, .* digits has only 1437"):
        builtin.load(Data(shards=2000), tmp_path)
    with pytest.raises(OperatorError, match=r"data\.shards is 361, .* digits has only 360"):
        builtin.load(Data(shards=361), tmp_path)


@pytest.mark.slow
def test_mnist_is_prepared_once_and_then_cached(
    tiny_mnist: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = Data(source="mnist", path=tiny_mnist, shard=1, shards=3, seed=5)
    first = builtin.load(data, tmp_path / "state" / "cache")
    monkeypatch.setattr(builtin, "_run_prepare", lambda *_: pytest.fail("prepared again"))
    again = builtin.load(data, tmp_path / "state" / "cache")
    assert len(first.training) == 20
    assert len(first.held_out) == 7, "every third of 20, from the second on"
    assert first.number == again.number == 1
    assert first.training.images.tobytes() == again.training.images.tobytes()
    assert first.held_out.labels.tobytes() == again.held_out.labels.tobytes()


@pytest.mark.usefixtures("in_process")
def test_mnist_cache_is_rebuilt_after_corruption_or_changed_input(tiny_mnist: Path, tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    data = Data(source="mnist", path=tiny_mnist, shards=3)
    first = builtin.load(data, cache)
    other = builtin.load(msgspec.structs.replace(data, shard=2), cache)
    assert not rows(first.training) & rows(other.training)
    (file,) = cache.iterdir()
    file.write_bytes(file.read_bytes()[:-1])
    assert rows(builtin.load(msgspec.structs.replace(data, shard=2), cache).training) == rows(other.training)
    labels = tiny_mnist / "MNIST" / "raw" / "train-labels-idx1-ubyte"
    labels.write_bytes(labels.read_bytes()[:8] + bytes([7]) * TRAINING)
    os.utime(labels, ns=(1, 1))
    changed = builtin.load(msgspec.structs.replace(data, shard=2), cache)
    assert set(changed.training.labels) == {7}
    assert len(list(cache.iterdir())) == 1


@pytest.mark.parametrize("gone", [".", "MNIST/raw", *(f"MNIST/raw/{name}" for name in RAW)])
def test_missing_mnist_file_error_names_key_and_expected_files(tiny_mnist: Path, tmp_path: Path, gone: str) -> None:
    shutil.move(tiny_mnist / gone, tmp_path / "elsewhere")
    with pytest.raises(OperatorError, match=r"data\.path: .*ubyte .*read.*IDX files") as caught:
        builtin.load(Data(source="mnist", path=tiny_mnist), tmp_path / "cache")
    assert "\n" not in str(caught.value)
    assert not (tmp_path / "cache").exists()


@pytest.mark.usefixtures("in_process")
@pytest.mark.parametrize("name", RAW)
def test_truncated_mnist_file_is_rejected_and_not_cached(tiny_mnist: Path, tmp_path: Path, name: str) -> None:
    file = tiny_mnist / "MNIST" / "raw" / name
    file.write_bytes(file.read_bytes()[:-5])
    with pytest.raises(OperatorError, match=r"data\.path: can't read MNIST") as caught:
        builtin.load(Data(source="mnist", path=tiny_mnist), tmp_path / "cache")
    assert "\n" not in str(caught.value)
    assert list((tmp_path / "cache").iterdir()) == []


@pytest.mark.slow
def test_error_from_prepare_subprocess_is_propagated(tiny_mnist: Path, tmp_path: Path) -> None:
    (tiny_mnist / "MNIST" / "raw" / RAW[0]).write_bytes(b"")
    with pytest.raises(OperatorError, match=r"^data\.path: .*read MNIST .*: .+$"):
        builtin.load(Data(source="mnist", path=tiny_mnist), tmp_path / "cache")


@pytest.mark.usefixtures("in_process")
def test_mnist_rejects_missing_path_too_many_shards_and_unusable_cache(tiny_mnist: Path, tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"data\.path is missing"):
        builtin.load(Data(source="mnist"), tmp_path)
    with pytest.raises(OperatorError, match=r"data\.shards is 61, .* mnist has only 60"):
        builtin.load(Data(source="mnist", path=tiny_mnist, shards=61), tmp_path / "cache")
    (tmp_path / "file").touch()
    with pytest.raises(StateError, match="file"):
        builtin.load(Data(source="mnist", path=tiny_mnist), tmp_path / "file")


@pytest.mark.parametrize(
    ("images", "labels"),
    [
        (np.zeros((0, 28, 28), np.uint8), np.zeros(0, np.uint8)),
        (np.zeros((2, 28, 28), np.uint8), np.zeros(3, np.uint8)),
        (np.zeros((2, 784), np.uint8), np.zeros(2, np.uint8)),
        (np.zeros((2, 28, 28), np.float32), np.zeros(2, np.uint8)),
        (np.zeros((2, 28, 28), np.uint8), np.full(2, 10, np.uint8)),
        pytest.param(np.zeros((28, 28), np.uint8), np.array(7, np.uint8), id="scalar labels"),
        pytest.param(np.zeros((1, 28, 28), np.uint8), np.zeros((1, 1), np.uint8), id="two-dimensional labels"),
    ],
)
def test_examples_reject_invalid_images_or_labels(images: np.ndarray, labels: np.ndarray) -> None:
    with pytest.raises(ValueError, match="expected uint8 images"):
        Examples(images, labels)


def test_read_shard_rejects_other_safetensors_file(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes((2).to_bytes(8, "little") + b"{}")
    with pytest.raises(ValueError, match="not a shard file"):
        read_shard(tmp_path / "x")


@pytest.mark.slow
def test_loading_data_imports_neither_torch_nor_torchvision() -> None:
    script = (
        "import sys; from pathlib import Path; from appliance.trainer import datasets; "
        "from appliance.protocol.settings import Data; datasets.load(Data(), Path('unused')); "
        "sys.exit(' '.join({'torch', 'torchvision'} & set(sys.modules)) or None)"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.release
@needs_mnist
def test_real_mnist_splits_into_five_shards_of_12000(tmp_path: Path) -> None:
    shard = builtin.load(Data(source="mnist", path=ROOT, shard=4, shards=5), tmp_path)
    assert len(shard.training) == 12_000
    assert len(shard.held_out) == 2000
    assert np.bincount(shard.held_out.labels, minlength=10).min() > 150, "a fair sample"


def test_description_hashes_small_file_but_reads_no_directory_or_large_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    small, large = tmp_path / "small.csv", tmp_path / "large.csv"
    small.write_bytes(b"a,b\n")
    large.touch()
    os.truncate(large, 2**30)
    digest = hashlib.sha256(hashlib.sha256(b"a,b\n").digest()).hexdigest()
    assert builtin.describe(Data("table", small)) == f"{small}, 4 bytes, sha256:{digest}"
    with monkeypatch.context() as patch:
        for owner, name in ((Path, "open"), (os, "scandir"), (os, "listdir")):
            patch.setattr(owner, name, None)
        descriptions = [builtin.describe(Data("table", path)) for path in (large, tmp_path)]
    assert descriptions == [f"{large}, {2**30} bytes", str(tmp_path)]
