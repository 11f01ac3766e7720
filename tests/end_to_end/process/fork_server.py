"""Imports the product once, and forks a ``p2pfl-node`` command or a script for each request of ``forked_command.py``.

Usage: python -m tests.end_to_end.process.fork_server SOCKET_FD MODULE...
"""

import json
import os
import runpy
import socket
import sys

from appliance.cli.main import main as run_command
from appliance.system.imports import import_and_freeze

MAX_REQUEST_BYTES = 1 << 20


def serve(connection):
    """Fork a process for each request. Only that process returns, with its request and its three streams."""
    while True:
        message, streams, _flags, _address = socket.recv_fds(connection, MAX_REQUEST_BYTES, 3)
        if not message:
            os._exit(0)

        if fork_orphan():
            connection.send(str(os.getpid()).encode())
            return json.loads(message), streams

        for descriptor in streams:
            os.close(descriptor)


def fork_orphan():
    """Fork twice. Return true in the new process, once the client has adopted it, and false in the server."""
    reader, writer = os.pipe()
    intermediate = os.fork()
    if intermediate:
        os.waitpid(intermediate, 0)
        os.close(reader)
        os.close(writer)
        return False

    if os.fork():
        os._exit(0)

    os.close(writer)
    os.read(reader, 1)  # returns when the server has closed its end
    os.close(reader)
    return True


def apply_request(request, streams):
    """Give this process what ``exec`` would have given it."""
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)

    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["directory"])
    sys.path[0] = request["directory"]
    sys.argv = ["p2pfl-node", *request["arguments"]]


def run_script(path):
    sys.argv[0] = path
    sys.path[0] = os.path.dirname(path)
    runpy.run_path(path, run_name="__main__")

    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)  # unloading the libraries takes longer than a small script


def main():
    descriptor, *modules = sys.argv[1:]
    for module in modules:
        import_and_freeze(module)

    with socket.socket(fileno=int(descriptor)) as connection:
        request, streams = serve(connection)

    apply_request(request, streams)
    if "script" in request:
        run_script(request["script"])
    else:
        run_command()


if __name__ == "__main__":
    main()
