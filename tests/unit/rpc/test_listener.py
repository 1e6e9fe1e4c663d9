"""Connections that end with their node's right to them."""

import trio
from swarmlet.rpc.listener import ConnectionRegistry


async def test_who_may_not_stay_is_cut_off(nursery):
    guests = ConnectionRegistry()
    there: list[str] = []

    async def serve(node_id: str) -> None:
        with guests.admit(node_id):
            there.append(node_id)
            try:
                await trio.sleep_forever()
            finally:
                there.remove(node_id)

    for node_id in ("n1", "n2", "n2"):
        nursery.start_soon(serve, node_id)
    await trio.testing.wait_all_tasks_blocked()
    guests.retain(lambda node_id: node_id == "n1")
    await trio.testing.wait_all_tasks_blocked()
    assert there == ["n1"]
