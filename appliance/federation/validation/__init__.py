"""The validator: an allow-list of the log entries that a node signs. Sans-I/O.

It is the external validity predicate of Cachin et al. (2001), "Secure and Efficient Asynchronous Broadcast Protocols".
docs/internals/consensus.md lists, for each field of each kind of entry, which nodes verify it.
"""
