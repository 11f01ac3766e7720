"""The supervisor, the task process, and its session for each study."""
