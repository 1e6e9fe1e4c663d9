"""Applies the commands about receivers, silences, reported problems and the outbox."""

from operator import attrgetter

from msgspec.structs import replace

from swarmlet.errors import AlreadyExists, FailedPrecondition, NotFound
from swarmlet.model.notifications.records import (
    MAX_ENTRIES,
    MAX_RECEIVERS,
    MAX_SILENCES,
    OUTBOX_ENTRIES,
    OUTBOX_MESSAGES,
    Notification,
    NotificationReceiver,
)
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import (
    STALE,
    AddReceiver,
    DeleteReceiver,
    Outcome,
    PutSilence,
    RecordDelivery,
    Refusal,
    ReportProblems,
)
from swarmlet.state.store import Store, StoreView, applies


def waiting_messages(view: StoreView, receiver: NotificationReceiver) -> list[Notification]:
    """The messages that a receiver has yet to get, the oldest first."""
    due = (message for message in view.outbox.values() if message.is_due_for(receiver))
    return sorted(due, key=attrgetter("number"))


@applies
def _add_receiver(store: Store, command: AddReceiver, now: Instant) -> Outcome:
    new = command.receiver
    if store.effective_format < formats.V0_3:
        return STALE
    for name, other in store.receivers.ordered().items():
        if name == new.name:
            return Refusal(AlreadyExists.code, f"there is a receiver {name} already")
        if other.url == new.url:
            return Refusal(AlreadyExists.code, f"receiver {name} has this URL already")
    if len(store.receivers) >= MAX_RECEIVERS:
        message = f"a cluster has at most {MAX_RECEIVERS} receivers: remove one first"
        return Refusal(FailedPrecondition.code, message)
    receiver = replace(new, version=store.index, delivered=store.index - 1)
    store.put(store.receivers, new.name, receiver)
    records = store.reported_problems.ordered().values()
    if ongoing := [r for r in records if not r.ended_at]:
        ongoing.sort(key=lambda record: -record.problem.severity)  # all equal in older formats
        _enqueue(
            store, Notification(at=now, entries=tuple(ongoing[:MAX_ENTRIES]), only_for=new.name)
        )
    return None


@applies
def _delete_receiver(store: Store, command: DeleteReceiver, _now: Instant) -> Outcome:
    if command.name not in store.receivers:
        return Refusal(NotFound.code, f"there is no receiver {command.name}")
    store.delete(store.receivers, command.name)
    _trim_outbox(store)
    if not store.receivers:
        for ident in list(store.reported_problems):
            store.delete(store.reported_problems, ident)
    return None


@applies
def _put_silence(store: Store, command: PutSilence, now: Instant) -> Outcome:
    if store.effective_format < formats.V0_3:
        return STALE
    silence = command.silence
    kept = {key for key, old in store.silences.items() if old.until > now} - {silence.key}
    if len(kept) >= MAX_SILENCES and silence.until > now:
        message = f"a cluster has at most {MAX_SILENCES} silences: end one first"
        return Refusal(FailedPrecondition.code, message)
    for key in store.silences.keys() - kept:
        store.delete(store.silences, key)
    if silence.until > now:
        store.put(store.silences, silence.key, silence)
    return None


@applies
def _report_problems(store: Store, command: ReportProblems, now: Instant) -> Outcome:
    if not store.receivers:
        return STALE
    for record in (*command.reported, *command.updated, *command.forgotten):
        old = store.reported_problems.get(record.problem.id)
        if record.version != (old.version if old else 0):
            return STALE
    for record in command.forgotten:
        store.delete(store.reported_problems, record.problem.id)
    for record in (*command.updated, *command.reported):
        store.put(store.reported_problems, record.problem.id, replace(record, version=store.index))
    if command.reported:
        _enqueue(store, Notification(at=now, entries=command.reported))
    return None


@applies
def _record_delivery(store: Store, command: RecordDelivery, now: Instant) -> Outcome:
    old = store.receivers.get(command.name)
    if old is None or old.version != command.expect:
        return STALE
    new = replace(
        old,
        delivered=max(old.delivered, command.delivered),
        error=command.error,
        failing_since=(old.failing_since or now) if command.error else Instant(0),
        dropped=0 if command.delivered > old.delivered else old.dropped,
    )
    store.put(store.receivers, old.name, new)
    _trim_outbox(store)
    return None


def _enqueue(store: Store, message: Notification) -> None:
    store.put(store.outbox, str(store.index), replace(message, number=store.index))
    _trim_outbox(store)


def _trim_outbox(store: Store) -> None:
    """Remove the messages that all receivers have, and the oldest ones beyond the limits."""
    messages = entries = 0
    for message in sorted(store.outbox.values(), key=attrgetter("number"), reverse=True):
        waiting = [
            receiver for receiver in store.receivers.values() if message.is_due_for(receiver)
        ]
        if waiting:
            messages += 1
            entries += len(message.entries)
            if messages <= OUTBOX_MESSAGES and entries <= OUTBOX_ENTRIES:
                continue
        store.delete(store.outbox, str(message.number))
        for receiver in waiting:
            store.put(
                store.receivers, receiver.name, replace(receiver, dropped=receiver.dropped + 1)
            )
