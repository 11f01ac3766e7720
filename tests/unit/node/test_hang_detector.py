"""What stops the watchdog's pings: something that is busy, and whose count has stood still for too long."""

from appliance.common.ids import Monotonic
from appliance.node.monitoring.stall_detection import HangDetector


def test_what_counts_on_moves_however_long_it_takes() -> None:
    pulse = HangDetector(10.0, Monotonic(0.0))
    assert all(pulse.is_progressing(second // 9, Monotonic(float(second))) for second in range(1000))


def test_what_stands_still_is_told_after_its_time_and_not_before() -> None:
    pulse = HangDetector(10.0, Monotonic(0.0))
    assert pulse.is_progressing(7, Monotonic(5.0))
    assert pulse.is_progressing(7, Monotonic(14.9))
    assert not pulse.is_progressing(7, Monotonic(15.0))
    assert pulse.is_progressing(8, Monotonic(16.0)), "it goes on again"
