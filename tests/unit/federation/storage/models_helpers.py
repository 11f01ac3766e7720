"""What ``test_models.py`` shares with other tests."""

from appliance.federation.storage.updates import PendingUpdate, UpdateStore


def save_update(store: UpdateStore, update: PendingUpdate) -> None:
    """Write an update's weights and save it as the pending update."""
    with store.weights.open_incoming() as incoming:
        incoming.write(bytes(update.weights))
        store.save(update, incoming.commit())
