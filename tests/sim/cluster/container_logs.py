"""What the containers of an engine have printed: "started", and whatever a test writes."""

from datetime import datetime

import trio
from swarmlet.api.core.log_lines import STDOUT, LogLine, frame_line


class ContainerLogs:
    def __init__(self, now) -> None:
        #: What the containers of an image print at their start, in place of "started".
        self.greetings: dict[str, str] = {}
        self._now = now
        self._changed = trio.Event()

    def write(self, container: dict, text: str, stream: int = STDOUT) -> None:
        """Let a container print. Text without a final newline is a piece of a long line."""
        lines = container.setdefault("Printed", [])
        lines += [(self._now(), stream, line) for line in text.splitlines(keepends=True)]
        self.wake_readers()

    def greet(self, container: dict) -> None:
        self.write(container, self.greetings.get(container["Image"], "started\n"))

    def wake_readers(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def read(self, container: dict, query: dict) -> bytes:
        """The answer to ``GET /containers/{id}/logs``, up to now."""
        lines = container.get("Printed", [])
        if query.get("tail", "all") != "all":
            lines = lines[max(len(lines) - int(query["tail"]), 0) :]
        return _frames(lines, query)

    async def stream(self, container: dict, query: dict):
        """Yield that answer; with ``follow``, also new lines until the container ends."""
        lines = container.setdefault("Printed", [])
        sent = len(lines)
        yield self.read(container, query)
        while query.get("follow") == "1":
            if new := lines[sent:]:
                sent += len(new)
                yield _frames(new, query)
            elif container["State"]["Running"]:
                await self._changed.wait()
            else:
                return


def _frames(lines: list, query: dict) -> bytes:
    frames = []
    for time, stream, text in lines:
        if datetime.fromisoformat(time).timestamp() < float(query.get("since", 0)):
            continue
        stamp = f"{time} " if query.get("timestamps") == "1" else ""
        details = " " if query.get("details") == "1" else ""
        frames.append(frame_line(LogLine(stream, f"{stamp}{details}{text}".encode())))
    return b"".join(frames)
