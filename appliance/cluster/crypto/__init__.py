"""Cryptographic primitives: hybrid encryption, blind RSA signatures and Shamir secret sharing."""
