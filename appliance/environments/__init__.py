"""Builds and removes the environments of ``study prepare``. None of their code runs here."""
