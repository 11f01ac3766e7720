"""Tests with real processes, a real browser, and guests with systemd."""
