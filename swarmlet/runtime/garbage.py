"""Collects old reference cycles in time slices.

Python's full collection cannot be divided, and with a thousand sessions it stops the daemon for
tenths of a second. So a large daemon looks for objects that no task or module reaches, and moves
them to the youngest generation, a few at a time. Python's collector then decides whether they are
garbage: a wrong guess costs time, but frees nothing that is in use.
"""

import ctypes
import gc
import operator
import sys
import time
from collections.abc import Callable, Generator, Iterator
from functools import partial
from itertools import chain, compress, count, cycle, repeat, takewhile
from typing import Final

import trio

from swarmlet.runtime.pacing import Pacer

#: New objects after which Python collects young cycles. Its own 700 are a few requests, and the
#: daemon leaves little that reference counts do not free. Each thousand takes 1 to 2 ms.
YOUNG_THRESHOLD: Final = 2_000

#: Seconds of processor time after which they are collected anyway. Python subtracts each object
#: that is freed from the new ones. While new tasks and timers replace old ones, it would wait until
#: the young generation is as large as the cluster.
YOUNG_INTERVAL: Final = 0.05

#: Old cycles are collected at most every so many seconds, if the heap has grown by this factor.
CHECK_INTERVAL: Final = 600.0
GROWTH: Final = 1.25

#: The same for a small heap. Ended sessions and roles leave cycles of few objects that hold large
#: buffers, so the memory grows much faster than the heap.
SMALL_CHECK_INTERVAL: Final = 60.0
SMALL_GROWTH: Final = 1.01

#: Blocks of such a heap at most. A busy manager of five nodes has nearly half a million.
SMALL_HEAP: Final = 800_000

#: Blocks of a heap whose full collection takes some 30 ms. Smaller heaps need no slices.
LARGE_HEAP: Final = 400_000

#: Slices rely on details of CPython with its global lock, and were tried on 3.11 to 3.13.
CAN_SLICE: Final = sys.version_info < (3, 14) and "t" not in sys.abiflags

#: Objects in one step, unless more of them refer to each other.
_BATCH: Final = 1_000

#: Objects that fit in the processor's first cache.
_PREFETCH: Final = 256

#: The option of mallopt(3) for the number of heaps.
_M_ARENA_MAX: Final = -8

_NEVER: Final = (1 << 31) - 1

#: A further reference to these does harm. A tuple that another thread is filling can no longer grow
#: (CPython's bpo-15108), and a view locks the size of its buffer.
_NEVER_HELD: Final = frozenset[type]({tuple, memoryview})


def configure() -> None:
    """Leave only young objects to Python. What was imported so far is never collected."""
    gc.freeze()
    gc.set_threshold(YOUNG_THRESHOLD, 0, _NEVER)
    # glibc would give each thread a heap of its own, whose free end it keeps: megabytes each.
    if set_option := getattr(ctypes.CDLL(None), "mallopt", None):
        set_option(_M_ARENA_MAX, 1)


class _YoungCollector(trio.abc.Instrument):
    """Keeps the young generations small: it collects them before a round of the loop."""

    def __init__(self) -> None:
        self._due = time.process_time() + YOUNG_INTERVAL

    def after_io_wait(self, timeout: float) -> None:
        if time.process_time() >= self._due:
            gc.collect(1)
            self._due = time.process_time() + YOUNG_INTERVAL


async def run() -> None:
    """Collect young cycles as the daemon works, and old ones whenever the heap has grown."""
    baseline, young = sys.getallocatedblocks(), _YoungCollector()
    trio.lowlevel.add_instrument(young)
    try:
        while True:
            await trio.sleep(SMALL_CHECK_INTERVAL)
            is_small = sys.getallocatedblocks() < SMALL_HEAP
            if not is_small:
                await trio.sleep(CHECK_INTERVAL - SMALL_CHECK_INTERVAL)
            if sys.getallocatedblocks() > baseline * (SMALL_GROWTH if is_small else GROWTH):
                await collect()
                baseline = sys.getallocatedblocks()
            if is_small:
                release_free_memory()
    finally:
        trio.lowlevel.remove_instrument(young)


def release_free_memory() -> None:
    """Give free pages back to the system. By itself, glibc keeps those between used ones."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(ctypes.c_size_t(0))


async def collect() -> None:
    """Free the cycles of all generations."""
    if not CAN_SLICE or sys.getallocatedblocks() < LARGE_HEAP:
        gc.collect()
        return
    await trio.lowlevel.checkpoint()  # the first step is long enough without that count
    await Pacer().collect(_steps([trio.lowlevel.current_root_task(), *sys.modules.values()]))


def _steps(roots: list[object]) -> Generator[None, None, None]:
    objects = _tracked_objects()
    unreached: dict[int, object] = {}  # newer than that list, so the search does not enter it
    while objects:
        yield
        unreached.update((id(item), item) for item in objects[-_BATCH:])
        del objects[-_BATCH:]
    yield from (None for _ in _take_reachable(roots, unreached))
    batches: list[list[object]] = [[]]
    for address in list(unreached):
        if len(batches[-1]) >= _BATCH:
            batches.append([])
        yield from map(batches[-1].append, _take_reachable([unreached.get(address)], unreached))
    while batches:  # no batch refers to a later one
        _collect_batch(batches.pop())
        yield


def _tracked_objects() -> list[object]:
    """The objects of all generations, with None in place of those that are never held.

    This step cannot be divided, and mostly waits for memory. It reads the types from short slices,
    because the copy of a slice fetches many objects at once: that halves the time of the scan.
    """
    result: list[list[object]] = []
    bounds = map(slice, count(0, _PREFETCH), count(_PREFETCH, _PREFETCH))
    slices = takewhile(len, map(operator.getitem, cycle(result), bounds))
    types = map(type, chain.from_iterable(slices))
    positions = compress(count(), map(_NEVER_HELD.__contains__, types))
    _call_atomically(
        partial(result.extend, map(gc.get_objects, [None])),
        partial(list, map(operator.setitem, cycle(result), positions, repeat(None))),
    )
    return result[0]


def _take_reachable(stack: list[object], unreached: dict[int, object]) -> Iterator[object]:
    """Remove these objects from ``unreached``, with all that they lead to, and yield them."""
    while stack:
        item = stack.pop()
        if unreached.pop(id(item), None) is not None or type(item) is tuple:
            stack.extend(filter(gc.is_tracked, gc.get_referents(item)))
            yield item


def _collect_batch(batch: list[object]) -> None:
    """Make these objects young, drop them, and collect the young generation."""
    prototype = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)
    untrack = prototype(("PyObject_GC_UnTrack", ctypes.pythonapi))
    track = prototype(("PyObject_GC_Track", ctypes.pythonapi))
    addresses = {id(item) for item in batch if gc.is_tracked(item)}
    _call_atomically(  # it is fatal to track an object twice, and a write to a dict may track it
        partial(list, map(untrack, addresses)),
        partial(list, map(track, addresses)),
        batch.clear,
        partial(gc.collect, 0),
    )


def _call_atomically(*builtins: Callable[[], object]) -> None:
    """Call functions of C without Python code between them, so that no other thread runs."""
    gc.disable()  # a collection would run finalizers
    try:
        list(map(operator.call, builtins))
    finally:
        gc.enable()
