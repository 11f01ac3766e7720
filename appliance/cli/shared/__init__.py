"""Options and output that several commands use."""
