"""Runs the part of a command that executes a study's code or reads the trainer's files. See ``execute_job``."""
