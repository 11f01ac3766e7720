"""What nodes must agree on: studies, settings, messages and log entries. A change here changes a format."""
