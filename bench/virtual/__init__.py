"""Measures whole nodes on virtual time, where computation takes no time and there is neither TCP nor TLS.

    python -m bench.virtual history [--studies 1 300 1000] [--baseline COMMIT]
    python -m bench.virtual rounds [--cases trees 20 40] [--baseline COMMIT]
    python -m bench.virtual studies [--cases count other-sites fast-sites scripts]

``history`` measures the CPU time of an idle leader of five nodes, by the number of finished studies. ``rounds``
measures a round on links of 20 Mbit/s with a round-trip time of 50 ms: one of trees with five sites and 30 columns, or
one of a 400 kB model with this number of sites. ``studies`` measures a second study, alone and beside a first one
of whose sites one needs 100 s for each round; its case ``scripts`` has two studies at the same sites instead.

Each release runs in its own process, with the virtual cluster of its own tests. The baseline must be 0.4 or later.
Prints JSON, by case and release.
"""
