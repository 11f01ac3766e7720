"""What a study needs before it starts: its file, its bundle, its initial model, and the rules for a start."""
