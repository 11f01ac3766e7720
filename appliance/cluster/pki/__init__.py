"""The cluster's PKI: its private CA, node identities, revocation, and signatures made with node keys."""
