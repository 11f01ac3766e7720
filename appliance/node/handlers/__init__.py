"""Handlers that execute the actions of the node's core, and report the results back to it.

They serve both exchanges; each exchange has its own handlers in ``appliance.federation``. A module of *jobs* holds the
blocking work of the handler with the same name, which runs on a worker thread.
"""
