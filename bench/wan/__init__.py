"""Measures rounds on limited links: real nodes with default settings, whose NumPy sites train nothing.

    python -m bench.wan [--mb 10] [--mbit 50] [--nodes 5] [--flower fedavg secaggplus start_server]
    python -m bench.wan --mbit 50 5                     # the last site has a tenth of the rate
    python -m bench.wan --loss 3 --delay-ms 50
    python -m bench.wan --congestion-control bbr cubic --baseline COMMIT
    python -m bench.wan --suite [CASE ...]              # the cases of docs/reference/results.md

Each site is a network namespace behind a link that is limited in both directions (``bench.links``). With n sites, a
model of M bits and a slowest link of B bit/s, these are the times that a round's transfers need in sequence:

- one aggregator at a site: 2 (n - 1) M / B. With unequal links it is at the fastest, and no site needs under 2 M / B;
- an all-reduce with equal shards: 2 (n - 1) / n * M / B. With unequal links, unequal shards can be faster.

They ignore TCP's overhead. A round of the exact sum is therefore compared with an all-reduce of the same bytes on
plain TCP, measured on the same links (``bench.links.all_reduce``).

Prints JSON, by case and framework. Exits with 1 if a run is incomplete, or a round lacks a site, except with --suite,
where that is a result. --flower installs Flower in ``.bench/`` on first use.
"""
