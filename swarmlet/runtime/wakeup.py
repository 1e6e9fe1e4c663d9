"""An event that can be used again. trio's own can be set only once."""

import trio
from trio.lowlevel import Abort, Task


class Wakeup:
    """A flag that tasks wait for.

    A loop with work to do calls :meth:`take`, and others call :meth:`set`: nothing is missed while
    the loop is busy. Tasks that wait for a condition call :meth:`wait` until it holds, and whoever
    changes it calls :meth:`notify`.
    """

    __slots__ = ("_is_set", "_waiters")

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[Task] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self.notify()

    def clear(self) -> None:
        self._is_set = False

    def notify(self) -> None:
        """Wake the tasks that are waiting now, without raising the flag."""
        waiters, self._waiters = self._waiters, []
        for task in waiters:
            trio.lowlevel.reschedule(task)

    async def wait(self) -> None:
        """Wait until the flag is raised, or for the next :meth:`notify`."""
        if self._is_set:
            await trio.lowlevel.checkpoint()
        else:
            await self._sleep(Abort.SUCCEEDED)

    async def take(self) -> None:
        """Like :meth:`wait`, then lower the flag."""
        await self.wait()
        self._is_set = False

    async def wait_until(self, deadline: float) -> None:
        """Like :meth:`wait`, but return at the deadline at the latest.

        This is cheaper than a cancel scope around :meth:`wait`, because it raises no exception.
        """
        await self.wait_within(trio.CancelScope(deadline=deadline))

    async def wait_within(self, timer: trio.CancelScope) -> None:
        """Like :meth:`wait_until`, with the deadline of a new scope that other tasks may move."""
        if self._is_set:
            await trio.lowlevel.checkpoint()
            return
        with timer:
            await self._sleep(Abort.FAILED)
        await trio.lowlevel.checkpoint_if_cancelled()  # by a scope of the caller

    async def _sleep(self, on_cancel: Abort) -> None:
        task = trio.lowlevel.current_task()
        self._waiters.append(task)

        def abort(_raise_cancel: object) -> Abort:
            self._waiters.remove(task)
            if on_cancel is Abort.FAILED:  # wake the task normally instead of cancelling it
                trio.lowlevel.reschedule(task)
            return on_cancel

        await trio.lowlevel.wait_task_rescheduled(abort)
