"""Sans-I/O state machines for training rounds.

``Aggregator`` runs on the consensus leader, and ``Participant`` on every node. Both consume events and return actions
(``actions``) for the node to execute. ``NodeCore`` drives both, and applies committed log entries to the studies.

A *study* is a federated training job. Its *lineage* is the sequence of its committed global models, and the *head* is
the newest of them. A round's *base model* is the one that it starts from. An *exchange* is a way for updates to reach
the aggregator: sealed (encrypted and anonymous), or by secure aggregation.
"""
