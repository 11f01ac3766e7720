"""The ``p2pfl-node`` command-line interface."""
