"""What ``test_shard_owners.py`` shares with other tests."""


def followers(cluster):
    return [name for name in cluster.configs if name != cluster.leader]


def intercept(cluster, name, change):
    """Pass each blob that a node serves through ``change(peer, request, blob)``."""
    blobs = cluster[name]._services.mesh.transfers.blobs
    honest = blobs._open_blob

    async def open_blob(peer, request):
        return await change(peer, request, await honest(peer, request))

    blobs._open_blob = open_blob


def assert_nobody_retrained(cluster):
    assert not cluster.find_logs("repeating training")
