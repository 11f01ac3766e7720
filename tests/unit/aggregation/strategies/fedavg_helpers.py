"""What ``test_fedavg.py`` shares with other tests."""

from hypothesis import strategies as st

WEIGHTS = st.floats(-100, 100, width=32).filter(lambda x: x == 0 or abs(x) > 1e-10)
