"""The API of notifications: receivers and silences. It is for admins, and returns no whole URL."""

from itertools import count
from typing import Final

import msgspec

from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, fresh_view, require_cluster
from swarmlet.api.routing import typed_route
from swarmlet.control.notifications import heartbeat
from swarmlet.errors import About, FailedPrecondition, InvalidInput, NotFound
from swarmlet.features.base import Feature
from swarmlet.features.notifications.leaderless import LeaderlessAlarm
from swarmlet.features.notifications.node import ReceiverTester
from swarmlet.model import capabilities
from swarmlet.model.api import notifications
from swarmlet.model.api.notifications import (
    NewReceiver,
    Notifications,
    ReceiverReport,
    ReceiverTest,
    SilenceReport,
    SilenceRequest,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.cluster_name import name_in_messages, parse_name
from swarmlet.model.notifications.receiver_urls import RECEIVER_NAME, parse_receiver_url
from swarmlet.model.notifications.records import (
    MAX_SILENCE,
    NotificationReceiver,
    ReceiverForm,
    Silence,
    SilenceScope,
)
from swarmlet.model.specs import stack_of
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AddReceiver, DeleteReceiver, PutSilence
from swarmlet.state.lookup import find_node, find_service, node_name
from swarmlet.state.notifications import waiting_messages
from swarmlet.state.store import StoreView


async def _writable_view(call: ApiCall) -> StoreView:
    view = await fresh_view(call)
    if not view.supports(capabilities.NOTIFICATIONS):
        raise FailedPrecondition(
            "notifications need swarmlet 0.3 on all managers", advice="upgrade the other managers"
        )
    return view


async def show_notifications(call: ApiCall, _: Nothing) -> Notifications:
    """List the receivers of notifications, and the silences that are in effect."""
    view = await fresh_view(call)
    now = call.backend.now()
    silences = (silence for silence in view.silences.ordered().values() if silence.until > now)
    return Notifications(
        receivers=tuple(_receiver_report(view, r) for r in view.receivers.ordered().values()),
        silences=tuple(_silence_report(view, silence) for silence in silences),
        heartbeat_obstacle=heartbeat.heartbeat_obstacle(view, now) if view.receivers else "",
    )


def _receiver_report(view: StoreView, receiver: NotificationReceiver) -> ReceiverReport:
    chosen = receiver.cluster_name
    return ReceiverReport(
        name=receiver.name,
        form=receiver.form,
        address=parse_receiver_url(receiver.url).shown,
        cluster_name=name_in_messages(view.cluster, chosen) if view.cluster else chosen,
        waiting=len(waiting_messages(view, receiver)),
        dropped=receiver.dropped,
        error=receiver.error,
        failing_since=rfc3339(receiver.failing_since) if receiver.error else None,
    )


def _silence_report(view: StoreView, silence: Silence) -> SilenceReport:
    name = node_name(view, silence.target) if silence.scope is SilenceScope.NODE else silence.target
    return SilenceReport(scope=silence.scope, name=name, until=rfc3339(silence.until))


async def create_receiver(call: ApiCall, body: NewReceiver) -> ReceiverReport:
    """Add a receiver of notifications."""
    try:
        url = parse_receiver_url(body.url)
        if body.cluster_name:
            parse_name(body.cluster_name)
    except ValueError as error:
        raise InvalidInput(str(error)) from None
    if body.form not in {"", *ReceiverForm}:
        raise InvalidInput(f"the form must be one of {', '.join(ReceiverForm)}")
    if body.name and not RECEIVER_NAME.fullmatch(body.name):
        raise InvalidInput("the name of a receiver has 1 to 40 letters, digits, - and _")
    view = await _writable_view(call)
    form = ReceiverForm(body.form or url.certain_form or ReceiverForm.JSON)
    names = (f"{form}-{number}".removesuffix("-1") for number in count(1))
    receiver = NotificationReceiver(
        name=body.name or next(name for name in names if name not in view.receivers),
        url=body.url,
        form=form,
        cluster_name=body.cluster_name or _cluster_name(call),
    )
    await call.backend.propose(AddReceiver(receiver=receiver))
    view = call.backend.view()
    return _receiver_report(view, view.receivers.get(receiver.name, receiver))


def _cluster_name(call: ApiCall) -> str:
    """The name that the newest receiver uses; else one from the cluster's spec or ID."""
    if receivers := call.backend.view().receivers.values():
        return max(receivers, key=lambda receiver: receiver.version).cluster_name
    return name_in_messages(require_cluster(call.backend))


async def _existing_name(call: ApiCall) -> str:
    name = call.params["name"]
    if name not in (await fresh_view(call)).receivers:
        shown = name if RECEIVER_NAME.fullmatch(name) else "of that name"
        raise NotFound(f"there is no receiver {shown}", advice="see swarmlet notify ls")
    return name


async def delete_receiver(call: ApiCall, _: Nothing) -> Nothing:
    """Remove a receiver of notifications."""
    await call.backend.propose(DeleteReceiver(name=await _existing_name(call)))
    return Nothing()


async def try_receiver(call: ApiCall, _: Nothing) -> ReceiverTest:
    """The receiver's answer to a test message."""
    name = await _existing_name(call)
    result = await call.backend.part(ReceiverTester).test(name)
    return ReceiverTest(ok=result.ok, answer=result.answer)


async def create_silence(call: ApiCall, body: SilenceRequest) -> SilenceReport:
    """Hold back notifications; replaces an earlier silence."""
    if not 0 < body.duration <= MAX_SILENCE:
        raise InvalidInput("a silence lasts more than 0 seconds, and at most 30 days")
    view = await _writable_view(call)
    until = Instant(call.backend.now() + body.duration)
    silence = Silence(scope=body.scope, target=_target(view, body), until=until)
    await call.backend.propose(PutSilence(silence=silence))
    return _silence_report(view, silence)


async def end_silence(call: ApiCall, body: SilenceRequest) -> Nothing:
    """End a silence, also that of a removed object."""
    view = await fresh_view(call)
    silences = {
        silence.target: silence
        for silence in view.silences.values()
        if silence.scope is body.scope and silence.until > call.backend.now()
    }
    silence = silences.get(body.name) or silences.get(_target(view, body))
    if silence is None:
        subject = f"{body.scope} {body.name}" if body.name else "the whole cluster"
        raise NotFound(f"there is no silence for {subject}", advice="see swarmlet notify ls")
    await call.backend.propose(
        PutSilence(silence=msgspec.structs.replace(silence, until=Instant(0)))
    )
    return Nothing()


def _target(view: StoreView, body: SilenceRequest) -> str:
    """The node's ID or the name that a silence stores. Raises NotFound for a misspelled one."""
    if bool(body.name) == (body.scope is SilenceScope.CLUSTER):
        raise InvalidInput("a silence has a Name exactly if its Scope is node, stack or service")
    if body.scope is SilenceScope.NODE:
        return find_node(view, body.name).id
    if body.scope is SilenceScope.SERVICE:
        return find_service(view, body.name).spec.name
    if body.name and all(stack_of(service.spec) != body.name for service in view.services()):
        raise NotFound(
            f"there is no stack {body.name[:80]}",
            advice="see swarmlet stack ls",
            about=About("stack", (body.name[:80],)),
        )
    return body.name


ROUTES: Final = (
    typed_route(notifications.SHOW, show_notifications),
    typed_route(notifications.ADD_RECEIVER, create_receiver),
    typed_route(notifications.REMOVE_RECEIVER, delete_receiver),
    typed_route(notifications.TEST_RECEIVER, try_receiver),
    typed_route(notifications.SILENCE, create_silence),
    typed_route(notifications.END_SILENCE, end_silence),
)

NOTIFICATIONS: Final = Feature(routes=ROUTES, parts=(ReceiverTester, LeaderlessAlarm))
