"""Backup and restore of one site: its configuration, its node's state and its trainer's state."""
