"""Handlers that execute the actions of the node's core, and report the results back to it."""
