"""What ``test_faulty_sums.py`` shares with other tests."""

from appliance.protocol.settings import Rounds


def rounds(last=None, **settings):
    return Rounds(**{"last": last, "interval_s": 0.0, "deadline_s": 4.0, **settings})


async def all_up(cluster):
    await cluster.until(lambda: len(cluster.up) == len(cluster.configs))


async def wait_for_end(cluster):
    await cluster.until(lambda: cluster.lineage and cluster.lineage[-1].is_tally, within_s=60)


def change_messages(cluster, name, change):
    """Pass each message of a node through ``change(peer, message)``, which returns None to drop it."""
    mesh = cluster[name]._services.mesh
    send = mesh.send

    def send_changed(peer, message, *others):
        if (changed := change(peer, message)) is not None:
            send(peer, changed, *others)

    vars(mesh)["send"] = send_changed
