"""Mutation tests: a simulator or a test must catch each injected fault. Run ``python -m tests.security.mutations``."""
