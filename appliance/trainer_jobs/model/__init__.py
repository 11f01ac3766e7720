"""The jobs that export and apply a committed model."""
