"""Wire messages, requests, log entries and protocol versions."""
