"""The jobs that simulate a study."""
