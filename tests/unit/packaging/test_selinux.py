"""The SELinux policy declares the types that the documentation gives for custom data paths and ports."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGES = (ROOT / "packaging/rpm/README.md", *(ROOT / "docs").rglob("*.md"))


def test_policy_declares_all_documented_types() -> None:
    named = {name for page in PAGES for name in re.findall(r"\bp2pfl_\w+_t\b", page.read_text())}
    assert {"p2pfl_trainer_data_t", "p2pfl_node_port_t"} <= named, "for data and for ports"
    declared = set(re.findall(r"^type (\w+);", (ROOT / "packaging/selinux/p2pfl_node.te").read_text(), re.MULTILINE))
    assert named <= declared
