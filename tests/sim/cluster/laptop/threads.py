"""What commands use of ``threading``, ``queue`` and ``concurrent.futures``, in virtual time."""

import math
from contextlib import AbstractContextManager
from functools import partial
from queue import Empty
from types import GenericAlias, SimpleNamespace

import outcome
import trio

from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.laptop.command import COMMAND


class Event:
    def __init__(self) -> None:
        self._event = trio.Event()
        self.set = self._event.set
        self.is_set = self._event.is_set

    def wait(self, timeout: float = math.inf) -> bool:
        wait(self._wait, timeout)
        return self.is_set()

    async def _wait(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._event.wait()


class Thread:
    """A daemon thread: it ends with its command."""

    def __init__(self, target, args=(), daemon=True) -> None:
        self._function = partial(target, *args)
        self._ended = Event()
        self.join = self._ended.wait

    def start(self) -> None:
        COMMAND.get().start_thread(self._run)

    def _run(self) -> None:
        self._function()
        self._ended.set()


class Timer(Thread):
    def __init__(self, seconds: float, function, args=()) -> None:
        cancelled = Event()
        self.cancel = cancelled.set

        def call_unless_cancelled() -> None:
            if not cancelled.wait(seconds):
                function(*args)

        super().__init__(call_unless_cancelled)


class Queue:
    __class_getitem__ = classmethod(GenericAlias)

    def __init__(self, size: float = math.inf) -> None:
        self._send, self._receive = trio.open_memory_channel(size)

    def put(self, item) -> None:
        wait(self._send.send, item)

    def get(self):
        return wait(self._receive.receive)

    def get_nowait(self):
        try:
            return self._receive.receive_nowait()
        except trio.WouldBlock:
            raise Empty from None


class ThreadPoolExecutor(AbstractContextManager):
    def __init__(self, max_workers: int) -> None:
        self._free_workers = trio.Semaphore(max_workers)

    def __exit__(self, *_) -> None:
        """Do nothing: ``map`` has waited for all calls."""

    def shutdown(self, **_) -> None:
        """Do nothing: its threads end with their command."""

    def submit(self, function, item) -> SimpleNamespace:
        reply = self._start(function, item)
        return SimpleNamespace(result=lambda: reply.get().unwrap())

    def map(self, function, items) -> list:
        replies = [self._start(function, item) for item in items]
        outcomes = [reply.get() for reply in replies]
        return [each.unwrap() for each in outcomes]

    def _start(self, function, item) -> Queue:
        def call() -> None:
            wait(self._free_workers.acquire)
            reply.put(outcome.capture(function, item))
            self._free_workers.release()

        reply = Queue()
        Thread(call).start()
        return reply
