"""The location of the real MNIST, which is not in the repository, for the tests that need it."""

import os
from pathlib import Path

import pytest

ROOT = Path(os.environ.get("P2PFL_MNIST", Path(__file__).parents[4] / "shared" / "data"))
needs_mnist = pytest.mark.skipif(
    not (ROOT / "MNIST" / "raw").is_dir(), reason="needs MNIST: set P2PFL_MNIST to the directory with MNIST/raw"
)
