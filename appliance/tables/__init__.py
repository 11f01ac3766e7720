"""Reads and writes tables as people save them. Imports no PyTorch."""
