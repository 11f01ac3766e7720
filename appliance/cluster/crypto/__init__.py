"""Cryptographic primitives: hybrid encryption of messages and of blobs."""
