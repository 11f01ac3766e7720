"""Data-driven tests of the sans-I/O round cores. Each scenario is a text file of commands and expected output."""
