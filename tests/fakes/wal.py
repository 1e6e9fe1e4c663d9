"""Segments of PostgreSQL's log with real page headers, and any bytes as their records."""

import struct

PAGE = 1024
SIZE = 8 * PAGE
SYSTEM = 0xABC


def segment_name(number, timeline=1):
    return f"{timeline:08X}{0:08X}{number:08X}"


def page(position, text=b"record", continued=0):
    header = struct.pack("=8xQI4x", position, continued)
    if position % SIZE == 0:
        header += struct.pack("=QII", SYSTEM, SIZE, PAGE)
    return (header + text).ljust(PAGE, b"\0")


def segment(number, pages=SIZE // PAGE, text=b"record"):
    """A segment whose first pages are written."""
    written = (page(number * SIZE + offset * PAGE, text) for offset in range(pages))
    return b"".join(written).ljust(SIZE, b"\0")
