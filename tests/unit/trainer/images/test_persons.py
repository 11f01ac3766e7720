"""Private studies of images whose dataset declares an id."""

from pathlib import Path
from threading import Event

import numpy as np
import pytest
import torch

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.protocol.settings import IMAGE_TASK, Data, Machine, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.study_setup.study_file import load_study
from appliance.tables.read_mode import ReadMode
from appliance.task_types.image_options import ImageOptions
from appliance.trainer.images.dataset import load_datasets
from appliance.trainer.privacy.dp_sgd import PerSampleClipper
from appliance.trainer.process.study_session import create_trainer
from tests.unit.trainer.images.labels_helpers import ROOT, TABLE, _in_scratch, write  # noqa: F401 - a fixture
from tests.unit.trainer.images.task_helpers import CONFIG, SMALL, run

DATA = Data("images", ROOT, labels=TABLE, id="who")
FILES = [f"x/{number}.png" for number in range(30)]
LINES = ["file,class,who", *(f"{file},{'ab'[number % 2]},p{number // 3}" for number, file in enumerate(FILES))]


def read(data=DATA, mode=ReadMode.PRIVATE, **options):
    return load_datasets(data, ImageOptions(("a", "b"), **options), None, mode, by_person=True)


def sides(datasets):
    return [
        [(image.name, image.label, image.person) for image in dataset.images if image.person != "new"]
        for dataset in (datasets.training, datasets.validation)
    ]


def test_person_changes_no_image_of_another():
    write(FILES, *LINES)
    training, validation = expected = sides(read(held_out=0.4))
    assert validation
    assert not {person for *_, person in training} & {person for *_, person in validation}

    write(["y/1.png"], LINES[0], "x/0.png,b,new", "x/4.png,a,new", "y/1.png,a,new", "x/5.png,a,", *LINES[1:])
    assert sides(read(held_out=0.4)) == expected


def test_name_without_its_directory_is_rejected():
    write([*FILES, "y/z.png"], *LINES, "z.png,a,p0")
    with pytest.raises(DataError, match=r"z\.png"):
        read(mode=ReadMode.PRIVATE_STRICT)


@pytest.mark.parametrize("settings", [{"id": "who"}, {"id": "absent", "labels": TABLE}])
def test_id_needs_its_column(settings):
    write(FILES, *LINES)
    with pytest.raises(DataError):
        read(Data("images", ROOT, **settings))


def test_private_study_with_a_group_needs_an_id():
    write(FILES, *LINES)
    assert sides(read(group="who")) == sides(read())
    with pytest.raises(OperatorError, match="id ="):
        load_datasets(DATA, ImageOptions(("a", "b"), group="who"), None, ReadMode.PRIVATE)


@pytest.mark.slow
def test_study_trains_by_person_and_bounds_a_person():
    write(FILES, *LINES)
    options = {"classes": ["a", "b"], "architecture": "squeezenet1_1", "size": 32}
    study = Study(
        "s",
        task=TaskSettings(IMAGE_TASK, data="scans", options=options),
        training=Training(batch_size=16),
        rounds=Rounds(last=1),
        privacy=Privacy("sealed", epsilon=8.0),
    )
    trainer = create_trainer(study, {"scans": DATA}, Machine(), Path("state"), None)
    base = trainer.initial_model()
    assert trainer.train(base, round=1, stop=Event()).weights != base
    assert trainer.account.plan.unit == "person"

    trainer.network.load(base)
    (sample,) = trainer.task.training.batches([torch.tensor([0])])
    clipper = PerSampleClipper(trainer.task, trainer.network)
    totals, losses = clipper.clip_and_sum([sample] * 10, None, np.zeros(10, np.int64), bound=2)
    assert len(losses) == 1
    assert 0.5 < torch.cat([total.flatten() for total in totals]).double().norm() <= 1


@pytest.mark.slow
def test_private_draft_passes_the_check_by_person():
    files = [f"x/{number}.png" for number in range(400)]
    rows = [f"{file},{'ab'[number % 2]},p{number // 2}" for number, file in enumerate(files)]
    write(files, LINES[0], *rows)
    run("init", "c", "--data=images:d", "--labels", TABLE, "--id", "who", "--task-folder", ".")
    run("study", "new", "s", *SMALL, "--epsilon", "8", *CONFIG)
    assert load_study(Path("s.toml")).privacy.epsilon == 8
    assert "each person" in run("check", "s.toml", *CONFIG)
