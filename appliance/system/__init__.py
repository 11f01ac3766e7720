"""The operating system: crash-safe files, HTTP listeners, Unix sockets and systemd."""
