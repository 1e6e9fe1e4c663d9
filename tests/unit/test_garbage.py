"""Old cycles are freed without a full collection."""

import gc
import sys
import weakref

import trio
from swarmlet import garbage


class Link:
    def __init__(self, other=None):
        self.cycle = ({"back": self}, other)


async def test_old_cycles_go_in_small_batches_and_live_ones_are_not_collected(monkeypatch):
    sizes, collect_batch = [], garbage._collect_batch

    def counting(batch):
        sizes.append(sum(type(item) is Link for item in batch))
        collect_batch(batch)

    monkeypatch.setattr(garbage, "_BATCH", 30)
    monkeypatch.setattr(garbage, "_collect_batch", counting)
    live = [Link() for _ in range(100)]
    dead = [Link(live)]
    dead += [Link(dead[0]) for _ in range(99)]
    alive = weakref.WeakSet(live + dead)
    gc.collect(1)
    dead.clear()
    gc.collect(1)
    assert len(alive) == 200
    async with trio.open_nursery() as nursery:
        nursery.start_soon(garbage.collect)
    assert set(alive) == {link.cycle[0]["back"] for link in live}
    assert sum(sizes) == 100
    assert max(sizes) < 30


def test_a_collection_holds_no_tuple_and_no_view_that_is_in_use():
    steps, buffer = garbage._steps([]), bytearray(1)
    view = memoryview(buffer)
    assert len(tuple(next(steps) if number == 5 else [] for number in range(50))) == 50
    del view
    buffer.extend(bytes(100))
    steps.close()


async def test_old_garbage_is_collected_only_after_the_heap_has_grown(
    autojump_clock, nursery, monkeypatch
):
    heap, collected_at = [100], []

    async def collect():
        collected_at.append(heap[-1])

    monkeypatch.setattr(sys, "getallocatedblocks", lambda: heap[-1])
    monkeypatch.setattr(garbage, "collect", collect)
    nursery.start_soon(garbage.run)
    await trio.sleep(1)
    for blocks in (120, 130, 160, 170):
        heap.append(blocks)
        await trio.sleep(garbage.CHECK_INTERVAL)
    assert collected_at == [130, 170]
