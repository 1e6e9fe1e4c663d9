"""A host that loses power closes no connection, so its peers must time out."""

import os

import pytest
import trio
from swarmlet.rpc.channel import ConnectionLost, stream_errors
from swarmlet.rpc.listener import RemoteNode, dial, serve
from swarmlet.security import ca
from swarmlet.security.tls import AlpnProtocol, joining_context, server_context

from tests.fakes import identity
from tests.netns.rig import Namespace, require

#: A timeout far above the expected time, and far below TCP's own 15 minutes.
PATIENCE = 60


@pytest.fixture
def host():
    require()
    space = Namespace(f"swl{os.getpid()}-silence")
    try:
        yield space
    finally:
        space.delete()


def test_both_ends_give_up_a_connection_whose_other_end_is_silent(host, tmp_path):
    lost, both = list[str](), trio.Event()

    async def talk(stream: trio.abc.Stream, side: str) -> None:
        """Send to a peer whose packets are dropped, and wait for the connection to fail."""
        try:
            with stream_errors(side):
                await stream.send_all(b"x")
                await stream.receive_some(1)
        except ConnectionLost:
            lost.append(side)
            if len(lost) == 2:
                both.set()

    async def main() -> None:
        files, root = identity.manager(tmp_path)
        context = server_context(files)
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port, here, silent = listener.socket.getsockname()[1], trio.Event(), trio.Event()

        async def answer(stream: trio.abc.Stream, side: RemoteNode) -> None:
            here.set()
            await silent.wait()
            await talk(stream, "listener")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, listener, lambda: context, {AlpnProtocol.JOIN: answer})
            stream = await dial(
                f"127.0.0.1:{port}", joining_context(root.cert), name=ca.MANAGER_NAME
            )
            await here.wait()
            # Not in a thread of trio's, which would stay in this namespace for later tests.
            host.run("iptables", "-A", "INPUT", "-p", "tcp", "-j", "DROP")
            silent.set()
            with trio.move_on_after(PATIENCE):
                await talk(stream, "dialler")
                await both.wait()
            await trio.aclose_forcefully(stream)
            nursery.cancel_scope.cancel()

    host.inside(lambda: trio.run(main))
    assert sorted(lost) == ["dialler", "listener"]
