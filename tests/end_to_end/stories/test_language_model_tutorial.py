"""The tutorial on a language model works as written. It downloads distilgpt2."""

import re
import tomllib
from pathlib import Path

import pytest

from tests.end_to_end.stories.tutorials_helpers import ROOT, _blocks, _missing_output, _run_script

PAGE = "tutorials/language-model.md"
SCORE_VALIDATION_SETS = """
python - <<'EOF'
from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

tokenizer = AutoTokenizer.from_pretrained("base")
texts = [Path(site, "val.txt").read_text(encoding="utf-8") for site in "abc"]
blocks = torch.cat([torch.tensor(tokenizer.encode(text)).unfold(0, 32, 32) for text in texts])
model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("base"), "adapter")
with torch.no_grad():
    print("validation, adapter:", model(blocks, labels=blocks).loss.item())
    with model.disable_adapter():
        print("validation, base:", model(blocks, labels=blocks).loss.item())
EOF
"""


def _find_number(pattern: str, printed: str) -> float:
    [number] = re.findall(rf"(?m)^{pattern} +([\d.]+) *$", printed)
    return float(number)


@pytest.mark.release
@pytest.mark.timeout(2500)
def test_tutorial_leads_from_a_pretrained_model_to_its_adapter_in_peft(tmp_path: Path) -> None:
    """The tests' environment has the packages already. The test confirms each preparation on a terminal."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    script = re.sub(r"(?m)^pip install .*\n", "", "".join(_blocks(PAGE)))
    script = re.sub(r"p2pfl-node study prepare .*", r'echo y | script -qec "\g<0>" /dev/null', script)
    printed = _run_script(f"{script}wait\n{SCORE_VALIDATION_SETS}", tmp_path, within_s=2400)

    directory = tmp_path / "demo/text"
    assert _missing_output(PAGE, printed) == [], printed
    assert "Traceback" not in printed + (directory / "lab/log").read_text()
    assert _find_number("with the adapter: loss", printed) < _find_number("base model: loss", printed)

    tuned = _find_number("validation, adapter:", printed)
    assert tuned == pytest.approx(_find_number("Loss", printed), abs=0.002)
    assert tuned < _find_number("validation, base:", printed) - 0.2

    [(alone, together)] = re.findall(r"(?m)^c +\d+ +loss +([\d.]+) +([\d.]+)", printed)
    assert float(together) < float(alone), "the small site must gain"

    [requirements] = _blocks(PAGE, "toml")
    written = tomllib.loads((directory / "tuned.toml").read_text())
    assert written["task"]["requirements"].keys() == tomllib.loads(requirements)["task"]["requirements"].keys()

    [excerpt] = _blocks(PAGE, "python")
    source = "".join((directory / "train.py").read_text().split())
    for part in excerpt.split("..."):
        assert "".join(part.split()) in source
