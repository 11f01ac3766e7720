"""The tutorial on images works as written, on real nodes."""

import csv
from pathlib import Path

import pytest

from tests.end_to_end.stories.tutorials_helpers import ROOT, _blocks, _run_script


@pytest.mark.release
@pytest.mark.timeout(400)
def test_tutorial_leads_from_three_directories_to_predictions(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    example_data, weights, five_commands, stop = _blocks("tutorials/images.md")
    assert [line.split()[0] for line in five_commands.splitlines()] == ["p2pfl-node"] * 5
    export = "p2pfl-node model export best --format torch --out model.pt2 --config clinics/node2/node.toml\n"
    printed = _run_script(example_data + weights + five_commands + export + stop, tmp_path, within_s=380)
    [inferred] = _blocks("tutorials/images.md", "")
    assert inferred in printed
    with (tmp_path / "demo/images" / "predictions.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == 100
    assert sum(row["label"] == row["predicted"] for row in rows) > 90, printed
    assert (tmp_path / "demo/images" / "model.pt2").exists()
