"""Returns the packets of a TUN device to the kernel late, or drops them. Unlike netem, it needs no queueing module.

Usage: relay.py DEVICE DELAY_SECONDS LOSS. It prints a line once the device exists.
"""

import fcntl
import os
import random
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
MAX_PACKET_BYTES = 2048


def relay(name: str, delay: float, loss: float) -> None:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    print("ready", flush=True)
    # The delay is constant, so packets are due in the order of their arrival.
    held: deque[tuple[float, bytes]] = deque()
    while True:
        timeout = max(held[0][0] - time.monotonic(), 0) if held else None
        readable, _, _ = select.select([device], [], [], timeout)
        now = time.monotonic()
        if readable:
            packet = os.read(device, MAX_PACKET_BYTES)
            if random.random() >= loss:
                held.append((now + delay, packet))
        while held and held[0][0] <= now:
            os.write(device, held.popleft()[1])


if __name__ == "__main__":
    relay(sys.argv[1], float(sys.argv[2]), float(sys.argv[3]))
