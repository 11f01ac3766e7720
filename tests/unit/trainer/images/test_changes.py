"""Images and their table of labels change between and during rounds."""

import pytest

from appliance.protocol.settings import IMAGE_TASK, Data
from appliance.trainer.process.dataset_watch import ChangedDuringReadError, DatasetWatch
from tests.unit.trainer.changing_table import ChangingSite
from tests.unit.trainer.images.labels_helpers import ROOT, TABLE, _in_scratch, write  # noqa: F401 - a fixture

DATA = Data("images", ROOT, labels=TABLE)
FILES = [f"{i}.png" for i in range(150)]


def test_document_or_single_new_image_does_not_void_a_load():
    write(FILES)
    (ROOT / "notes.txt").touch()
    watch = DatasetWatch("scans", lambda: {"scans": DATA})

    with watch.reading():
        (ROOT / "notes.txt").write_text("edited")
        (ROOT / "new.png").touch()

    assert watch.has_changed()
    with pytest.raises(ChangedDuringReadError), watch.reading(allows_new_files=True):
        TABLE.write_text("file,class\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "patient", "is_follow_up"),
    [
        ("patient_id", lambda i: i // 3, False),
        ("patient_id", lambda i: f"x{i // 2}", True),
        ("other", lambda i: i // 2, False),
    ],
)
def test_changed_table_lets_no_trained_image_validate(tmp_path, header, patient, is_follow_up):
    site = ChangingSite(tmp_path)
    site.data = DATA
    options = {"classes": ["a", "b"], "size": 32, "architecture": "squeezenet1_1", "copies": "together"}
    site.task = {"name": IMAGE_TASK, "data": "rows", "options": options}
    write(FILES, "file,class,patient_id", *(f"{i}.png,{'ab'[i % 2]},{i // 2}" for i in range(140)))
    site.run(kind="train")
    trained = {image.name for image in site.session.trainer.task.training.images}

    write([], f"file,class,{header}", *(f"{i}.png,{'ba'[i % 2]},{patient(i)}" for i in range(10, 150)))
    if is_follow_up:
        site.follow_up()
    site.run(kind="train")

    task = site.session.trainer.task
    assert not trained & {image.name for image in task.held_out.images}
    assert not set(FILES[:10]) & {image.name for image in task.training.images}
    assert is_follow_up or site.session.data.report.state.validation_changes == 1
