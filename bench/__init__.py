"""Benchmarks, and the script that generates the embedded digits dataset. Not part of the installed package."""
