"""The full-mesh transport between members, over mutual TLS 1.3.

Typed messages travel as HTTP requests (``client``, ``server``). Consensus traffic uses two dedicated streams per peer
(``stream``, ``peer_streams``, ``stream_manager``). Outbound-only sites are reached by reverse connections or through a
relay (``relay``). Model-sized data is pulled by its receiver (``transfers``). ``mesh.HttpMesh`` is the entry point.
"""
