"""One time limit for all stories."""

from pathlib import Path

import pytest

HANGS_AFTER_S = 600
"""Each wait in a story has its own limit. A whole story takes several times as long beside another one as alone."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.parent == Path(__file__).parent and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(HANGS_AFTER_S))
