"""``trainer.workers`` changes neither the batches nor the errors of a dataset of images."""

import threading

import pytest
import torch

from appliance.task_types.image_options import ImageOptions
from appliance.trainer.datasets.sample_datasets import set_decoding_threads, split_indices
from appliance.trainer.images.dataset import LabelledImage, StoredImages
from appliance.trainer.images.decoding import ImageError
from appliance.trainer.images.read_ahead import read_ahead
from appliance.trainer.training.sample_isolation import read_batches
from tests.unit.trainer.images.samples import write_classes

ORDER = torch.tensor([7, 3, 3, 19, 0, 12, 5, 18, 1, 9, 14, 2, 16])

pytestmark = pytest.mark.slow


@pytest.fixture
def files(tmp_path):
    return sorted(write_classes(tmp_path, ["a", "b"]).glob("*/*"))


def dataset_of(files, workers):
    images = [LabelledImage(str(file), label=index % 2, group="") for index, file in enumerate(files)]
    dataset = StoredImages(images, ImageOptions(("a", "b"), size=32), lambda pixels: pixels * torch.rand(1))
    set_decoding_threads(dataset, workers)
    return dataset


def as_lists(batches):
    return [batch and (batch[0].tolist(), batch[1].tolist()) for batch in batches]


def decoding_threads():
    return [thread for thread in threading.enumerate() if thread.name.startswith("decode")]


@pytest.mark.parametrize("workers", [1, 2, 8])
@pytest.mark.parametrize("size", [1, 4, 100])
def test_batches_do_not_depend_on_the_workers(files, workers, size):
    places = split_indices(ORDER, size)
    expected = as_lists(dataset_of(files, 0).batches(places, seed=5))
    assert as_lists(dataset_of(files, workers).batches(iter(places), seed=5)) == expected


def test_bad_file_gives_the_same_error_at_the_same_batch(files):
    files[12].write_bytes(b"")
    files[5].unlink()
    messages = []
    for workers in (0, 3):
        batches = dataset_of(files, workers).batches(split_indices(ORDER, 4))
        next(batches)
        with pytest.raises(ImageError, match=files[12].name) as error:
            next(batches)
        messages.append(str(error.value))
    assert messages[0] == messages[1]


def test_private_training_omits_the_same_images(files):
    files[12].write_bytes(b"")
    places = split_indices(ORDER, 1)
    alone, parallel = (as_lists(read_batches(dataset_of(files, workers), places, seed=5)) for workers in (0, 3))
    assert parallel == alone
    assert parallel.count(None) == 1


def test_threads_end_with_an_abandoned_iteration(files):
    batches = dataset_of(files, 2).with_images(dataset_of(files, 0).images).batches(split_indices(ORDER, 2))
    next(batches)
    threads = decoding_threads()
    assert threads

    del batches
    for thread in threads:
        thread.join(timeout=30)
    assert not decoding_threads()


def test_reading_ahead_is_bounded():
    indices = iter(range(100))
    results = read_ahead(str, indices, threads=2, ahead=5)
    assert (next(results), next(indices)) == ("0", 6)
    results.close()
