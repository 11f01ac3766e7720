"""Deterministic simulation: full nodes run in one process on virtual time, without sockets or concurrent threads.

Tests use ``cluster``. It builds on ``loop`` (virtual clock), ``network`` (message delivery), ``disk`` (write faults)
and ``threads`` (workers and keys). ``chaos`` runs random fault histories.
"""
