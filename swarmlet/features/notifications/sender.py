"""The leader's work for one receiver: its messages in order, or its heartbeats."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control.notifications.redaction import shorten
from swarmlet.errors import SwarmletError
from swarmlet.features import http_client
from swarmlet.features.notifications.forms import ReceiverRequest, build_request
from swarmlet.manager.leader_task import LeaderContext
from swarmlet.model import rehearsal
from swarmlet.model.cluster_name import name_in_messages
from swarmlet.model.notifications.receiver_urls import parse_receiver_url
from swarmlet.model.notifications.records import (
    DeliveryResult,
    Notification,
    NotificationReceiver,
    ReceiverForm,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.plain_text import one_line
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import RecordDelivery
from swarmlet.state.notifications import waiting_messages
from swarmlet.state.store import StoreView

#: Seconds between two messages to one receiver; Slack takes one a second.
MESSAGE_PAUSE: Final = 1.0
#: Seconds until the first retry, between later retries, and the limit for ``Retry-After``.
FIRST_RETRY: Final = 2.0
LONGEST_RETRY: Final = 60.0
MAX_RETRY_AFTER: Final = 3_600.0

#: Seconds between heartbeats, and until the next attempt after a missed one.
HEARTBEAT_EVERY: Final = 60.0
HEARTBEAT_RETRY: Final = 10.0


async def send_message(
    view: StoreView, receiver: NotificationReceiver, message: Notification
) -> DeliveryResult:
    if view.is_rehearsal:  # its heartbeat would hide the death of the real cluster
        return DeliveryResult(ok=False, answer=rehearsal.refusal("sends no messages").message)
    if view.cluster:
        name = name_in_messages(view.cluster, receiver.cluster_name)
        receiver = replace(receiver, cluster_name=name)
    request = build_request(receiver, message, view.cluster.id if view.cluster else "")
    return await send_request(receiver.url, request)


def pause_after(result: DeliveryResult, backoff: Backoff) -> float:
    """The seconds until the next request to the same receiver."""
    pause = MESSAGE_PAUSE if result.ok else backoff.delay()
    return max(pause, min(result.retry_after, MAX_RETRY_AFTER))


class ReceiverSender:
    def __init__(
        self, leader: LeaderContext, receiver: NotificationReceiver, is_well: Callable[[], bool]
    ) -> None:
        self.scope = trio.CancelScope()
        self.changed = Wakeup()
        self._leader = leader
        self._added = receiver
        self._is_well = is_well
        #: The last result that this sender has found in the state, or has written there.
        self._recorded = DeliveryResult(ok=True, answer="")

    async def run(self) -> None:
        """Work until ``scope`` is cancelled."""
        is_heartbeat = self._added.form is ReceiverForm.HEARTBEAT
        with self.scope:
            await (self._send_heartbeats() if is_heartbeat else self._send_messages())

    def _stored_receiver(self) -> NotificationReceiver | None:
        receiver = self._leader.replica.view.receivers.get(self._added.name)
        return receiver if receiver and receiver.version == self._added.version else None

    async def _has_quorum(self) -> bool:
        """Whether most managers confirm now that this manager has the latest state."""
        try:
            await self._leader.proposer.barrier()
        except SwarmletError:
            return False
        return True

    def _next_message(self) -> tuple[NotificationReceiver, Notification] | None:
        receiver = self._stored_receiver()
        messages = waiting_messages(self._leader.replica.view, receiver) if receiver else []
        return (receiver, messages[0]) if receiver and messages else None

    async def _send_messages(self) -> None:
        backoff = Backoff(FIRST_RETRY, LONGEST_RETRY)
        while True:
            while not self._next_message():
                await self.changed.take()
            # Read again after the quorum: another leader may have delivered the message since.
            due = self._next_message() if await self._has_quorum() else None
            if due is None:
                await trio.sleep(MESSAGE_PAUSE)
                continue
            result = await send_message(self._leader.replica.view, *due)
            await self._record_result(result, due[1].number)
            if result.ok:
                backoff.reset()
            await trio.sleep(pause_after(result, backoff))

    async def _send_heartbeats(self) -> None:
        while True:
            started_at = trio.current_time()
            pause = HEARTBEAT_RETRY
            if await self._has_quorum() and self._is_well():
                view = self._leader.replica.view
                empty = Notification(at=self._leader.now())
                result = await send_message(view, self._added, empty)
                await self._record_result(result, 0)
                if result.ok or result.retry_after:
                    pause = HEARTBEAT_EVERY
            await trio.sleep_until(started_at + pause)

    async def _record_result(self, result: DeliveryResult, number: int) -> None:
        """Store a delivery, or a new kind of failure. Retry this write, but not the request."""
        error = "" if result.ok else result.answer
        delivered = number if result.ok else 0
        while receiver := self._stored_receiver():
            if error == receiver.error:
                self._recorded = result
            is_same = error == receiver.error or self._repeats_status(result, receiver)
            if is_same and delivered <= receiver.delivered:
                return
            if not is_same and error:
                log.warning("notification-failed", receiver=receiver.name, reason=error)
            with suppress(SwarmletError):
                await self._leader.proposer.propose(
                    RecordDelivery(
                        name=receiver.name,
                        expect=receiver.version,
                        delivered=delivered,
                        error=error,
                    )
                )
                self._recorded = result
                return
            await trio.sleep(MESSAGE_PAUSE)

    def _repeats_status(self, result: DeliveryResult, receiver: NotificationReceiver) -> bool:
        """Whether a request has failed with the HTTP status of the receiver's stored error.

        Error pages differ in IDs and times, which are not worth a write for each retry.
        """
        # A test message may have replaced or cleared the error since this sender wrote it.
        is_still_stored = self._recorded.answer == receiver.error
        return is_still_stored and result.status != 0 and result.status == self._recorded.status


# --- webhook --------------------------------------------------------------------------------------


#: Timeouts in seconds: until the status of the answer, and for the start of its body.
TIMEOUT: Final = 20.0
BODY_TIMEOUT: Final = 1.0

_BODY_BYTES: Final = 4_096
_SHOWN_BYTES: Final = 200

#: Healthchecks answers so, with status 200, if a URL names no check. Nobody is watching then.
_NO_SUCH_CHECK: Final = b"OK (not found)"


async def send_request(secret_url: str, request: ReceiverRequest) -> DeliveryResult:
    """Send a notification to a receiver.

    A status from 200 to 299 is a success, unless the body says that the monitor knows no such
    check.
    """
    url = parse_receiver_url(secret_url)
    address = f"{url.parts.scheme}://{url.authority}{url.target}"
    headers = dict(request.headers)
    headers |= {"Authorization": url.authorization} if url.authorization else {}
    response = None
    failure = f"the receiver did not answer within {TIMEOUT:g} s"
    try:
        with trio.move_on_after(TIMEOUT) as timeout:
            async with http_client.request(
                request.method, address, peer="the receiver", headers=headers, body=request.body
            ) as response:
                timeout.deadline = trio.current_time() + BODY_TIMEOUT
                await response.read_body(_BODY_BYTES)
    except ConnectionLost as exc:
        failure = exc.message
    if response is None:
        return DeliveryResult(ok=False, answer=one_line(url.hide_in(failure)))
    status = response.status
    retry_after = 0
    with suppress(KeyError, ValueError):
        retry_after = max(0, int(response.headers["retry-after"][:9]))
    text = url.hide_in(response.body.decode(errors="replace"))
    text = shorten(" ".join(one_line(text).split()), _SHOWN_BYTES)
    if 300 <= status < 400:
        text = "a redirect is not followed; add the receiver with its final URL"
    answer = ": ".join(filter(None, (f"HTTP {status}", text)))
    is_unwatched = request.method == "GET" and response.body.strip() == _NO_SUCH_CHECK
    is_accepted = 200 <= status < 300 and not is_unwatched
    return DeliveryResult(ok=is_accepted, answer=answer, retry_after=retry_after, status=status)
