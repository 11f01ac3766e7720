"""Flower's own result: an app's ServerApp and ClientApps in one process. It uses nothing of p2pfl-node.

    python reference.py APP RUN_CONFIG_JSON OUT.npz [SITES]

It writes the last model that the ServerApp sends, which is the final one, because these apps evaluate it.
"""

import contextlib
import copy
import json
import pkgutil
import sys
import threading
import tomllib
import types
import uuid
from pathlib import Path

import numpy as np
from flwr.app import Context, Error, Message, RecordDict
from flwr.common.config import flatten_dict

with contextlib.suppress(ImportError):
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1

SITES = 4


class Grid:
    run = types.SimpleNamespace(run_id=1)

    def __init__(self, client, run_config, sites=SITES):
        self.client, self.model, self.lock = client, {}, threading.Lock()
        self.replies = {}
        configs = ({"partition-id": site, "num-partitions": sites} for site in range(sites))
        self.contexts = {
            node: Context(1, node, each, RecordDict(), run_config) for node, each in enumerate(configs, 10)
        }

    def get_node_ids(self):
        return [*self.contexts]

    def send_and_receive(self, messages, *, timeout=None):
        replies = []
        with self.lock:
            # Flower shuffles the nodes. In some orders, its mean of BatchNorm's counters is just below the integer,
            # and the next round's ClientApp truncates it.
            for message in sorted(map(copy.deepcopy, messages), key=lambda each: each.metadata.dst_node_id):
                for record in message.content.array_records.values():
                    self.model = {name: array.numpy() for name, array in record.items()}
                replies.append(self.reply(message))
        return replies

    def push_messages(self, messages):
        messages = list(messages)
        for message in messages:
            message.metadata.__dict__["_message_id"] = uuid.uuid4().hex
        for reply in self.send_and_receive(messages):
            self.replies[reply.metadata.reply_to_message_id] = reply
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, message_ids):
        """Return the replies in the order of the nodes, as ``send_and_receive`` does."""
        replies = [self.replies.pop(message_id) for message_id in message_ids]
        return sorted(replies, key=lambda each: each.metadata.src_node_id)

    def reply(self, message):
        try:
            return self.client(message, self.contexts[message.metadata.dst_node_id])
        except ArithmeticError as error:  # an app's deliberate failure, for which a SuperNode sends an error reply
            return Message(Error(2, str(error)), reply_to=message)


def main(folder, overrides, out, sites=SITES):
    sys.path.insert(0, folder)
    app = tomllib.loads(Path(folder, "pyproject.toml").read_text())["tool"]["flwr"]["app"]
    run_config = flatten_dict(app["config"]) | json.loads(overrides)
    server, client = (pkgutil.resolve_name(app["components"][name]) for name in ("serverapp", "clientapp"))
    grid = Grid(client, run_config, int(sites))
    server(grid, Context(1, 1, {}, RecordDict(), run_config))
    np.savez(out, **grid.model)


if __name__ == "__main__":
    main(*sys.argv[1:])
