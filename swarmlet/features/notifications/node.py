"""Sends a test message from the leader, which also sends the real ones."""

from contextlib import suppress
from typing import Final

import trio

from swarmlet.errors import NotFound, SwarmletError, Unavailable
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.notifications import sender
from swarmlet.model import rehearsal
from swarmlet.model.notifications.records import DeliveryResult, Notification
from swarmlet.rpc.nodes import NodeMethod
from swarmlet.state import commands

TEST_RECEIVER: Final = NodeMethod[str, DeliveryResult]("test-receiver", str, DeliveryResult)

#: Timeout in seconds for the call to the leader; longer than that of a request to a receiver.
TIMEOUT: Final = 28.0


class ReceiverTester(NodePart):
    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        context.nodes.handle(TEST_RECEIVER, self._send_test)

    async def test(self, name: str) -> DeliveryResult:
        """Let the leader send a test message. Raises NotFound or Unavailable."""
        with trio.move_on_after(TIMEOUT):
            return await self._context.call_leader(TEST_RECEIVER, name)
        raise Unavailable("the leader did not answer; the test message may have been sent")

    async def _send_test(self, name: str, _caller: str) -> DeliveryResult:
        manager, _ = self._context.leading()
        view = manager.replica.view
        if (receiver := view.receivers.get(name)) is None:
            raise NotFound(f"there is no receiver {name}")
        if view.is_rehearsal:
            raise rehearsal.refusal("sends no messages")
        result = await sender.send_message(view, receiver, Notification(at=self._context.now()))
        if (error := "" if result.ok else result.answer) != receiver.error:
            with suppress(SwarmletError):
                command = commands.RecordDelivery(name=name, expect=receiver.version, error=error)
                await manager.proposer.propose(command)
        return result
