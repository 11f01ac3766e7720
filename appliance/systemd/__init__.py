"""Integration with systemd: readiness notification, watchdog and journal logging."""
