"""What ``test_cluster.py`` shares with other tests."""

STATUS_KEYS = {
    "node",
    "role",
    "term",
    "leader",
    "participant",
    "aggregator",
    "round",
    "model",
    "peers",
    "period_left_s",
    "ready",
    "version",
}
"""What scripts rely on (docs/reference/operator-api.md)."""
LINEAGE_KEYS = {
    *("version", "round", "term", "leader", "digest", "updates", "members", "samples", "metrics", "committed_at")
}
