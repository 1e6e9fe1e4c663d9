"""Serve the API of a fake cluster on a unix socket: ``python -m … ENGINE_SOCKET SOCKET``."""

import sys
from pathlib import Path

import trio
from swarmlet.api.http.transports import listening
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.features.all import FEATURE_ROUTES

from tests.fakes.backend import FakeBackend


async def main(engine: str, path: str) -> None:
    api = Api(FakeBackend(works=True), EngineHttpClient(unix_connector(engine)), FEATURE_ROUTES)
    with listening(Path(path)) as listener:
        sys.stdout.write("listening\n")
        sys.stdout.flush()
        await api.http.serve(listener)


if __name__ == "__main__":
    trio.run(main, sys.argv[1], sys.argv[2])
