"""Generates study files for ``p2pfl-node study new``: from a table, from a code template, or from another study."""
