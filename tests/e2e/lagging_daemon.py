"""swarmletd, with its background work delayed by up to ``SWARMLET_TEST_LAG`` seconds.

A test that does not wait for a control loop, an agent or the kernel fails rarely on a busy machine,
and often with this daemon. Raft and heartbeats keep their pace.
"""

import os
import random

import trio
from swarmlet.__main__ import main
from swarmlet.manager.proposer import Committer
from swarmlet.manager.replica import Watch
from swarmlet.net.forwarder import Forwarder


async def lag():
    if random.getrandbits(1):
        await trio.sleep(random.uniform(0, float(os.environ["SWARMLET_TEST_LAG"])))


def delay(owner, name):
    """Make a method return late."""
    method = getattr(owner, name)

    async def delayed(*args):
        await method(*args)
        await lag()

    setattr(owner, name, delayed)


if __name__ == "__main__":
    delay(Watch, "wait")
    delay(Committer, "_commit")
    delay(Forwarder, "_wait")
    main()
