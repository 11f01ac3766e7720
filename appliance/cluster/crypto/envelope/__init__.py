"""Envelopes: authenticated hybrid encryption of messages (docs/internals/protocol.md, section 2).

To seal is to encrypt; to open is to decrypt and authenticate. Most callers need only the module ``seal``.
``seal_parts`` and ``open_envelope`` use a recipient's key pair. ``seal_under_key`` and ``open_under_key`` use the round
key: a symmetric key that the aggregator sends to the participants, so that it encrypts the round's proposed global
model only once.

``header`` parses the header, which names the recipient's key. ``stream`` encrypts the payload in chunks, ``keys``
defines keys and key wrapping, ``padding`` hides message lengths, and ``key_pool`` and ``keygen`` pregenerate RSA keys.
"""
