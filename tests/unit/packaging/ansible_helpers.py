"""What ``test_ansible.py`` shares with other tests."""

from pathlib import Path

ROLE = Path(__file__).parents[3] / "ansible/roles/p2pfl_node"
