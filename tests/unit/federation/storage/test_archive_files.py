"""The archive removes only the files that it has written."""

from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.study_archive import StudyArchive


def test_cleanup_after_a_crash_keeps_the_operators_files(tmp_path):
    archive = tmp_path / "archive"
    model = f"{'0' * 64}.safetensors"
    kept = {archive / "loans@7.bak" / model, archive / "loans@7/notes.txt"}
    for path in (*kept, archive / "loans@7" / model):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()

    StudyArchive(archive, "node0", ModelStore(tmp_path / "models"))
    assert set(archive.glob("*/*")) == kept
