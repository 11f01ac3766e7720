"""What ``test_examples.py`` shares with other tests."""

from pathlib import Path

EXAMPLES = Path(__file__).parents[3] / "examples"
SITES = 3
