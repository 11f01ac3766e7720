"""Coverage-guided fuzzing of every parser of network or disk input (python -m tests.security.fuzz)."""
