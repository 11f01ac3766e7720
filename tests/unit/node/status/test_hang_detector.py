"""``HangDetector``: stops the watchdog pings when a progress counter has not changed for too long."""

from appliance.common.ids import Monotonic
from appliance.node.status.stall_detection import HangDetector


def test_advancing_counter_is_never_reported_as_hung() -> None:
    detector = HangDetector(10.0, Monotonic(0.0))
    assert all(detector.is_progressing(second // 9, Monotonic(float(second))) for second in range(1000))


def test_unchanged_counter_is_reported_after_timeout() -> None:
    detector = HangDetector(10.0, Monotonic(0.0))
    assert detector.is_progressing(7, Monotonic(5.0))
    assert detector.is_progressing(7, Monotonic(14.9))
    assert not detector.is_progressing(7, Monotonic(15.0))
    assert detector.is_progressing(8, Monotonic(16.0)), "it recovers when the counter advances"


def test_pause_of_the_whole_process_is_no_hang() -> None:
    detector = HangDetector(10.0, Monotonic(0.0), max_gap_s=2.0)
    assert detector.is_progressing(7, Monotonic(1.0))
    assert detector.is_progressing(7, Monotonic(100.0))
    assert [detector.is_progressing(7, Monotonic(100.0 + 2 * step)) for step in range(1, 5)] == [True] * 3 + [False]
