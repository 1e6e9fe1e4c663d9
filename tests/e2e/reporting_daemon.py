"""The daemon, which on SIGUSR1 logs its modules, and the modules whose tasks wait for a timer."""

import json
import math
import signal
import sys

import trio
from swarmlet.__main__ import main

MARK = "daemon-report: "


def tasks_below(task):
    yield task
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from tasks_below(child)


def timers():
    """For each task with a deadline, the innermost of our functions in which it waits."""
    for task in tasks_below(trio.lowlevel.current_root_task()):
        if task._cancel_status.effective_deadline() < math.inf:
            places = [
                f"{frame.f_globals['__name__']}.{frame.f_code.co_qualname}"
                for frame, _ in task.iter_await_frames()
            ]
            yield from [
                place
                for place in places
                if place.startswith("swarmlet.") and not place.startswith("swarmlet.runtime.")
            ][-1:]


def report():
    facts = {"modules": sorted(sys.modules), "timers": sorted(timers())}
    print(MARK + json.dumps(facts), file=sys.stderr, flush=True)  # noqa: T201


if __name__ == "__main__":
    signal.signal(
        signal.SIGUSR1, lambda *_: trio.lowlevel.current_trio_token().run_sync_soon(report)
    )
    main()
