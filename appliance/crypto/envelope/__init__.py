"""Sealed messages: only the recipient reads them, and any change shows (docs/internals/protocol.md, section 2).

Most callers need ``seal_parts`` and ``open_envelope`` (to a recipient's key), ``seal_under_key`` and ``open_under_key``
(a proposed model, under the round key), and ``parse_header`` to learn cheaply whom an envelope is for. ``format`` knows
the header and no cryptography, ``stream`` only the chunks, ``keys`` the keys' ids, ``pool`` makes reply keys ahead.
"""
