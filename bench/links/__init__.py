"""Network namespaces behind rate-limited links, for benchmarks and tests.

``network`` builds the links. ``forwarder`` adds packet loss and delay, and ``throughput`` and ``all_reduce``
measure plain TCP on them.
"""
