"""The process of the managers' engines. They stay empty, because the managers are drained."""

import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import trio
from scripts.benchmarks.hollow import remote
from swarmlet.model.json_types import JsonObject
from tests.fakes.fake_engine import FakeEngine


class EmptyEngine(FakeEngine):
    """A fake engine that also describes its machine."""

    def _handle(self, method: str, path: str, query: JsonObject, body: JsonObject) -> Any:
        if path == "/volumes":
            return {"Volumes": []}
        if path != "/info":
            return super()._handle(method, path, query, body)
        return {
            "Architecture": "x86_64",
            "OSType": "linux",
            "NCPU": 8,
            "MemTotal": 16 << 30,
            "ServerVersion": "20.10.24",
            "Swarm": {"LocalNodeState": "inactive"},
            "DockerRootDir": str(self.socket_path.parent),
        }


async def main(*sockets: str) -> None:
    """Serve an engine on each socket. The first call is answered when all of them listen."""
    async with AsyncExitStack() as stack:
        for path in sockets:
            await stack.enter_async_context(EmptyEngine(Path(path)).serve())
        remote.serve(lambda _method: None)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
