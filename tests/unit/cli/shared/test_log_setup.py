"""Log deduplication: a repeated line is suppressed for a minute and counted, unless it is marked as news."""

import logging

from appliance.cli.shared.log_setup import DuplicateFilter, NodeFormatter, name_node
from appliance.common.ids import Monotonic


class _Log:
    """Passes records through a ``DuplicateFilter`` on a fake clock."""

    def __init__(self) -> None:
        self.now = Monotonic(1000.0)
        self._filter = DuplicateFilter(lambda: self.now)

    def emit(self, after_s: float, text: str, *arguments: object, level: int = logging.INFO, **extra: object) -> str:
        self.now = Monotonic(self.now + after_s)
        record = logging.makeLogRecord({"msg": text, "args": arguments, "levelno": level, **extra})
        return record.getMessage() if self._filter.filter(record) else ""


def test_duplicate_line_is_logged_once_per_minute_with_suppressed_count() -> None:
    log = _Log()
    assert log.emit(0, "refused: %s", "bad") == "refused: bad"
    assert [log.emit(10, "refused: %s", "bad") for _ in range(5)] == [""] * 5
    assert log.emit(10, "refused: %s", "bad") == "refused: bad (duplicates suppressed: 5)"
    assert log.emit(59, "refused: %s", "bad") == ""
    assert log.emit(61, "refused: %s", "bad") == "refused: bad (duplicates suppressed: 1)"
    assert log.emit(61, "refused: %s", "bad") == "refused: bad"


def test_different_text_or_level_is_not_a_duplicate() -> None:
    log = _Log()
    assert log.emit(0, "round %d is open", 1)
    assert log.emit(0, "round %d is open", 2)
    assert log.emit(0, "round %d is open", 1, level=logging.ERROR)
    assert not log.emit(0, "round %d is open", 1)


def test_line_marked_as_news_is_never_suppressed() -> None:
    log = _Log()
    assert all(log.emit(1, "%s is down", "node3", is_news=True) for _ in range(10))


def test_each_line_names_the_node_that_was_named_last(monkeypatch) -> None:
    handler = logging.StreamHandler()
    handler.setFormatter(NodeFormatter("node0"))
    monkeypatch.setattr(logging.getLogger(), "handlers", [handler])
    name_node("node1")

    record = logging.makeLogRecord({"msg": "failed", "exc_info": (KeyError, KeyError(2), None)})
    lines = handler.format(record).splitlines()
    assert ["node1" in line for line in lines] == [True, True]


def test_duplicate_filter_memory_is_bounded() -> None:
    log = _Log()
    for number in range(1000):
        log.emit(0, "line %d", number)
    assert len(log._filter._throttle._allowed) == 256
    assert log.emit(0, "line %d", 0), "the least recently seen line is evicted first"
