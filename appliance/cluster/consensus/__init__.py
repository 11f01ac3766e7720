"""The I/O adapter for ``raft``: it connects the core to the disk, the clock and the consensus streams."""
