"""Revocation of a node's connections."""

import trio
from swarmlet.rpc.listener import ConnectionRegistry


async def test_retain_closes_all_connections_of_dropped_nodes(nursery):
    registry = ConnectionRegistry()
    connected: list[str] = []

    async def serve(node_id: str) -> None:
        with registry.admit(node_id):
            connected.append(node_id)
            try:
                await trio.sleep_forever()
            finally:
                connected.remove(node_id)

    for node_id in ("n1", "n2", "n2"):
        nursery.start_soon(serve, node_id)
    await trio.testing.wait_all_tasks_blocked()
    registry.retain(lambda node_id: node_id == "n1")
    await trio.testing.wait_all_tasks_blocked()
    assert connected == ["n1"]
