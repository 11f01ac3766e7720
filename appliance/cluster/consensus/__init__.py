"""The consensus engines: the adapter that connects ``raft`` to the disk, the clock and the streams, and raftos."""
