"""Verifies and loads a study's code, and provides the directories in which that code runs."""
