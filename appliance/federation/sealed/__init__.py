"""The ``sealed`` exchange: each site encrypts its update to the aggregator, which reads it without learning the sender.

This is the exchange of Behera et al. (docs/internals/protocol.md, section 4). ``aggregator`` and ``participant`` are
its sans-I/O state machines, and ``actions`` defines their actions and events. ``anonymous_routing`` hides the sender,
and ``blind_tokens`` proves that it is a member. ``update_compression`` compresses an update, and
``received_update_file`` stores it on the aggregator until the round closes. ``handlers`` routes and executes the
messages and actions, ``envelope_sender`` sends envelopes, and the two modules of jobs do the blocking work.
"""
