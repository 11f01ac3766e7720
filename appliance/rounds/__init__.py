"""Sans-I/O state machines for training rounds, and the replicated state of all studies.

``Aggregator`` runs on the consensus leader, and ``Participant`` on every node. Both consume events and return actions
(``actions``) for the node to execute. ``Studies`` is the state machine that applies committed log entries.
"""
