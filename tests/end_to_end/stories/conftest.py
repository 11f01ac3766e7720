"""The default timeout for the end-to-end scenarios."""

from pathlib import Path

import pytest

TIMEOUT_S = 600
"""Each wait also has its own timeout. A scenario takes several times longer when another runs in parallel."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.parent == Path(__file__).parent and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(TIMEOUT_S))
