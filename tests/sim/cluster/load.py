"""The usage of processor, memory, network and disk that a test gives a host or a container."""

import trio
from swarmlet.agent.core.counters import UsageCounters


class Load:
    def __init__(self, **usage: int) -> None:
        self._last = UsageCounters(at=trio.current_time())
        self._rates: dict[str, int] = {}
        self._memory = 0
        self.change(**usage)

    def change(self, *, memory: int = 0, **rates: int) -> None:
        """``rates`` are by the second, and have the names of the counters."""
        self._last = self.counters()
        self._memory = memory
        self._rates |= rates

    def counters(self) -> UsageCounters:
        now = trio.current_time()
        seconds = now - self._last.at
        totals = {
            name: getattr(self._last, name) + round(rate * seconds)
            for name, rate in self._rates.items()
        }
        return UsageCounters(at=now, memory=self._memory, processes=1, **totals)
