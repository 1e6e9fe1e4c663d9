"""Shows the daemons' restarts, elections and node states in the report of a failed test.

The logs go away with the playground, and a failure that a busy machine caused is hard to repeat.
"""

import re
from contextlib import suppress

EVENTS = re.compile(r"\] (stopping|ready|leadership|node-state)\b|\[error")

MAX_LINES = 40


def cluster_events(playground):
    """Return the newest log lines about restarts, elections, node states and errors, in time order.

    Hosts with systemd are left out, because they log to their journal.
    """
    lines = []
    for host in playground.record.hosts:
        with suppress(OSError):
            log = playground.layout.host(host.name).log.read_text(errors="replace")
            for line in filter(EVENTS.search, log.splitlines()):
                time, *words = line.split()
                lines.append(" ".join([time, host.name, *words])[:200])
    return "\n".join(sorted(lines)[-MAX_LINES:])
