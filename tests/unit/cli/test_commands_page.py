"""The reference of the commands is current."""

import runpy
from pathlib import Path


def test_committed_page_equals_generated_page():
    generator = runpy.run_path(str(Path(__file__).parents[3] / "docs/generate_commands.py"))
    assert generator["PAGE"].read_text(encoding="utf-8") == generator["render"](), "run: make generate"
