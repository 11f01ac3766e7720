"""A script that writes to a pinned file changes only that name of it, although all names share one copy."""

import contextlib

import pytest

from appliance.common.ids import compute_digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Machine, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.programs.echo import RawEcho
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.site_settings import SiteSettings

SCRIPT = """\
from pathlib import Path
here = Path(__file__).with_name("model.pt")
assert here.read_bytes() == b"pinned"
assert here.samefile("model.pt") != Path("has-run").exists()
Path("has-run").touch()
path, other = {names}
before = other.read_bytes()
{write}
assert other.read_bytes() == before
"""
WRITES = {
    "open": "path.write_bytes(b'trained')",
    "update": "with open(path, 'r+b') as file: assert file.read(); file.write(b'!')",
    "truncate": "import os; os.truncate(path, 1)",
    "safetensors": "import numpy, safetensors.numpy; safetensors.numpy.save_file({'w': numpy.ones(1)}, path)",
    "torch": "import torch; torch.save({}, path)",
}
IN_WORKING_DIRECTORY = "Path('model.pt'), here"
BESIDE_CODE = "here, Path('model.pt')"

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("write", "names"), [*((write, IN_WORKING_DIRECTORY) for write in WRITES), ("open", BESIDE_CODE)]
)
def test_write_is_output_and_changes_no_other_name_of_the_file(tmp_path, write, names):
    (tmp_path / "model.pt").write_bytes(b"pinned")
    bundle = Bundle({"train.py": SCRIPT.format(names=names, write=WRITES[write])})
    files = {"model.pt": compute_digest(b"pinned")}
    study = Study(
        "mine", task=TaskSettings("script", options={"script": "train.py"}, bundle=bundle.digest, files=files)
    )
    site = SiteSettings(data=Data(), machine=Machine(), code_dir=tmp_path)

    starts = 1 if write == "torch" else 2  # its import is slow
    for _ in range(starts):
        with contextlib.closing(Program(study, bundle, site, tmp_path / "scratch")) as program:
            program.start_training(tmp_path / "workspace", tmp_path / "no-socket", RawEcho())
            assert program.wait(120) == 0, program.failure()

        [copy] = tmp_path.glob("scratch/*/model.pt")
        assert copy.read_bytes() == (tmp_path / "model.pt").read_bytes() == b"pinned"
        assert [path.read_bytes() != b"pinned" for path in tmp_path.glob("workspace/*.pt")] == [True]
