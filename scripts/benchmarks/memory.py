"""Counts the memory of processes, whatever else on the machine shares it."""

import os
import re
from array import array
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_PAGE: Final = os.sysconf("SC_PAGE_SIZE")

#: The address range and the resident size of each mapping in /proc/PID/smaps.
_MAPPING: Final = re.compile(r"^(\w+)-(\w+) .*?^Rss: +(\d+)", re.MULTILINE | re.DOTALL)

#: An entry of /proc/PID/pagemap has the number of its physical page, if that is present.
_ENTRY: Final = 8
_PRESENT: Final = 1 << 63
_PAGE_NUMBER: Final = (1 << 55) - 1


def megabytes(pids: Iterable[int]) -> float:
    """The resident memory of processes, with each page that they share counted once.

    The proportional set size would shrink with each other playground that runs the same programs.
    """
    pages: set[int] = set()
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):  # the process has ended
            pages |= _physical_pages(pid)
    if pages == {0}:
        raise PermissionError("the kernel shows page numbers only with CAP_SYS_ADMIN")
    return len(pages) * _PAGE / 1e6


def _physical_pages(pid: int) -> set[int]:
    pages: set[int] = set()
    with Path(f"/proc/{pid}/pagemap").open("rb", buffering=0) as pagemap:
        for start, end, resident in _MAPPING.findall(Path(f"/proc/{pid}/smaps").read_text()):
            if int(resident):
                first, last = int(start, 16) // _PAGE, int(end, 16) // _PAGE
                pagemap.seek(first * _ENTRY)
                entries = array("Q", pagemap.read((last - first) * _ENTRY))
                pages.update(entry & _PAGE_NUMBER for entry in entries if entry & _PRESENT)
    return pages
