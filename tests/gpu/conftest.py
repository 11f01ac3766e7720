"""These tests need a process of their own (``make test-gpu``): the simulated device can't be removed from PyTorch."""

import sys

collect_ignore_glob = [] if "tests.gpu.simulated_gpu" in sys.modules else ["test_*.py"]
