"""An Ethernet switch in user space that drops and delays packets, because not every kernel has the netem qdisc.

    python forwarder.py SITES LOSS DELAY_S SEED

It creates one TAP device for each site, prints a line, and forwards until its stdin closes. With losses, the kernel
segments the packets first, so that a loss costs one packet of at most the MTU. Without losses, the devices offload
TCP's segmentation. Otherwise this process would be the bottleneck of fast links, and its queue would add to the delay.
"""

import contextlib
import fcntl
import os
import random
import select
import struct
import sys
import time
from collections import deque
from collections.abc import Iterator

QUEUE_PACKETS = 10_000
"""The length of a TAP device's queue. It must not overflow while this process waits for a core."""
_TUNSETIFF, _IFF_TAP, _IFF_NO_PI, _IFF_VNET_HDR = 0x400454CA, 0x0002, 0x1000, 0x4000
_TUNSETOFFLOAD, _TUN_F_CSUM, _TUN_F_TSO4 = 0x400454D0, 0x01, 0x02
_DESTINATION, _ETHERTYPE = slice(10, 16), slice(22, 24)
"""Positions in a frame, which begins with the 10 bytes of a ``virtio_net_hdr`` that describe its offloads."""
_ETHERTYPE_IPV4 = b"\x08\x00"
_MAX_FRAME_BYTES = 66_000
_BATCH_FRAMES = 64


def tap_name(site: int) -> str:
    """Return the name of a site's TAP device."""
    return f"tap{site}"


def mac_address(site: int) -> bytes:
    """Return a site's MAC address. The addresses are fixed, so that the switch need not learn them."""
    return bytes((2, 0, 0, 0, 0, site + 1))


def forward(taps: list[int], loss: float, delay_s: float, seed: int) -> None:
    """Forward frames between the TAP devices, given by file descriptor, until stdin closes."""
    by_address = {mac_address(site): tap for site, tap in enumerate(taps)}
    losses = random.Random(seed)
    delayed: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout_s = max(0.0, delayed[0][0] - time.monotonic()) if delayed else None
        readable, _, _ = select.select([sys.stdin.fileno(), *taps], [], [], timeout_s)
        if sys.stdin.fileno() in readable:
            return
        for source in readable:
            for frame in _read_frames(source):
                target = by_address.get(frame[_DESTINATION])
                if frame[_ETHERTYPE] != _ETHERTYPE_IPV4:
                    # ARP is local to a real site, so it is neither lost nor delayed.
                    for tap in set(taps) - {source} if target is None else {target}:
                        _write_frame(tap, frame)
                elif target is not None and losses.random() >= loss:
                    delayed.append((time.monotonic() + delay_s, target, frame))
        while delayed and delayed[0][0] <= time.monotonic():
            _write_frame(*delayed.popleft()[1:])


def _read_frames(tap: int) -> Iterator[bytes]:
    with contextlib.suppress(BlockingIOError):
        for _ in range(_BATCH_FRAMES):
            yield os.read(tap, _MAX_FRAME_BYTES)


def _write_frame(tap: int, frame: bytes) -> None:
    with contextlib.suppress(OSError):  # the device is not up yet
        os.write(tap, frame)


def _open_tap(name: str, *, offloads: bool) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR))
    if offloads:
        fcntl.ioctl(tap, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
    return tap


def main() -> None:
    """Run the command line."""
    sites, loss, delay_s, seed = sys.argv[1:]
    taps = [_open_tap(tap_name(site), offloads=float(loss) == 0) for site in range(int(sites))]
    print("ready", flush=True)
    forward(taps, float(loss), float(delay_s), int(seed))


if __name__ == "__main__":
    main()
