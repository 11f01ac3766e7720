"""Sans-I/O state machines for training rounds, and the replicated state of all studies.

``Aggregator`` runs on the consensus leader, and ``Participant`` on every node. Both consume events and return actions
(``actions``) for the node to execute. ``Studies`` is the state machine that applies committed log entries.

A *study* is a federated training job. Its *lineage* is the sequence of its committed global models, and the *head* is
the newest of them. A round's *base model* is the one that it starts from. An *exchange* is a way for updates to reach
the aggregator: sealed (encrypted and anonymous), or by secure aggregation.
"""
