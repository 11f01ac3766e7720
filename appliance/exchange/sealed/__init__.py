"""The ``sealed`` exchange: each site encrypts its update to the aggregator, which reads it without learning the sender.

This is the exchange of the original paper (docs/internals/protocol.md, section 4). ``aggregator`` and ``participant``
are its sans-I/O state machines, and ``actions`` defines their actions and events. ``anonymous_routing`` hides the
sender, and ``blind_tokens`` proves that it is a member. ``update_encoder`` compresses an update, and ``sealed_update``
stores it on the aggregator until the round closes.
"""
