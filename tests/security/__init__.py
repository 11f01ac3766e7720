"""Attacks, anonymity, fuzzing and mutation tests."""
