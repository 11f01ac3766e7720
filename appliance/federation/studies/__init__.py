"""The replicated state of all studies. Sans-I/O."""
