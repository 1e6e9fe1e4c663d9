"""A long line: a new network namespace, whose packets reach the present one after a delay.

Not every kernel has netem, and a relay of TCP would hide the windows of both ends. So this program
carries packets between two TUN devices. It prints a line when they are ready. Run it on a host of
a playground, since it adds one of them to the present namespace.
"""

import ctypes
import fcntl
import os
import select
import struct
import subprocess
import time
from collections import deque
from contextlib import suppress
from typing import Final, NoReturn

ROUND_TRIP: Final = 0.05
#: The addresses of both ends, from the range for benchmarks (RFC 2544).
SERVER, CLIENT = "198.18.0.1", "198.18.0.2"

_CLONE_NEWNET: Final = 0x40000000
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_TUN, _NO_PACKET_INFO, _OFFLOAD_HEADER = 0x1, 0x1000, 0x4000
_CHECKSUMS, _SEGMENTS = 0x1, 0x2


def _device(address: str) -> int:
    """Open a device that hands over many segments as one packet, so that Python keeps up."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    flags = _TUN | _NO_PACKET_INFO | _OFFLOAD_HEADER
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"line", flags))
    fcntl.ioctl(device, _TUNSETOFFLOAD, _CHECKSUMS | _SEGMENTS)
    subprocess.run(["ip", "address", "add", f"{address}/30", "dev", "line"], check=True)
    subprocess.run(["ip", "link", "set", "line", "txqueuelen", "10000", "up"], check=True)
    return device


def main() -> NoReturn:
    """Carry packets until the process is ended."""
    near = _device(SERVER)
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "no network namespace could be made")
    far = _device(CLIENT)
    print("ready", flush=True)
    other = {near: far, far: near}
    packets: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait = max(0, packets[0][0] - time.monotonic()) if packets else None
        for device in select.select(list(other), [], [], wait)[0]:
            with suppress(BlockingIOError):
                while packet := os.read(device, 1 << 17):
                    packets.append((time.monotonic() + ROUND_TRIP / 2, other[device], packet))
        while packets and packets[0][0] <= time.monotonic():
            os.write(*packets.popleft()[1:])


if __name__ == "__main__":
    main()
