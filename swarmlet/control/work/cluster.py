"""Lists the operations on the whole cluster: encryption, CA rotation, backups and recovery."""

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.control.cluster_backups.coverage import awaits_backup
from swarmlet.control.forwarding import cluster_encryption
from swarmlet.control.recovery import progress as recovery_progress
from swarmlet.model.api.encryption import CHANGE, EncryptionRequest
from swarmlet.model.api.work import Cancellation, Work, WorkState, WorkSubject, work_id
from swarmlet.model.encryption import Encryption
from swarmlet.model.encryption_changes import EncryptionChange
from swarmlet.model.objects import Cluster
from swarmlet.model.paths import name_first
from swarmlet.model.recovery import Recovery
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.encryption import latest_change
from swarmlet.state.lookup import node_name
from swarmlet.state.stopping import held_services
from swarmlet.state.store import StoreView

#: A command before 0.6 sets the stages of encryption itself, and needs less than this for each.
STAGE_SILENCE: Final = 45 * SECOND

#: The leader's change of encryption, and a step of a CA's rotation, are overdue after this time.
OVERDUE_AFTER: Final = 900 * SECOND

RECOVERY: Final = "recovery"


def cluster_work(view: StoreView, now: Instant) -> Iterator[Work]:
    if view.cluster is None:
        return
    yield from _encryption(view, view.cluster, now)
    yield from _ca_rotation(view, view.cluster)
    yield from _backup(view)
    if view.recovery is not None:
        yield _recovery(view, view.recovery)


def cluster_outline(kind: str, name: str, *key: object) -> Work:
    """Build the list entry for a running operation on the whole cluster.

    ``key`` makes its ID differ from that of earlier operations with this name.
    """
    subject = WorkSubject.CLUSTER
    return Work(id=work_id(subject, name, *key), kind=kind, subject=subject, name=name)


def _encryption(view: StoreView, cluster: Cluster, now: Instant) -> Iterator[Work]:
    stage = cluster_encryption(view)
    change = latest_change(view)
    is_between = stage not in {Encryption.OFF, Encryption.ON}
    if change is not None and (change.is_open or change.stage is stage):
        work = encryption_work(change, stage)
        yield _stuck_at(work, stage) if is_between and not change.is_open else work
    elif is_between:
        work = cluster_outline("change of encryption", "encryption")
        if abs(now - cluster.updated_at) > STAGE_SILENCE:
            yield _stuck_at(replace(work, ended_at=cluster.updated_at), stage)
        else:
            yield replace(
                work,
                details=f"at the stage {stage.text}",
                why_it_goes_on="its command sets the stages itself",
                advice="end that command with Ctrl-C",
            )
    elif stage is Encryption.ON:
        work = cluster_outline("change of encryption", "encryption")
        yield replace(work, state=WorkState.SUCCEEDED, details="it is on")


def encryption_work(change: EncryptionChange, stage: Encryption) -> Work:
    turns_on = change.goal is Encryption.ON
    goal = "on" if turns_on else "off"
    work = replace(
        cluster_outline("change of encryption", "encryption", change.began_at),
        author=change.author.name,
        began_at=change.began_at,
        ended_at=change.ended_at,
    )
    if change.is_open:
        way_back = msgspec.to_builtins(EncryptionRequest(enabled=not turns_on))
        effect = f"the cluster turns encryption {'off' if turns_on else 'on'} again"
        return replace(
            work,
            details=f"turning it {goal}; at the stage {stage.text}",
            overdue_at=Instant(change.began_at + OVERDUE_AFTER),
            cancellation=Cancellation(CHANGE.path, effect, way_back),
        )
    if stage is change.goal:
        return replace(work, state=WorkState.SUCCEEDED, details=f"it is {goal}")
    reason = change.failure or "another command has turned it around"
    return replace(
        work,
        state=WorkState.FAILED,
        details=reason,
        advice=change.advice,
        was_overtaken=change.is_overtaken,
    )


def _stuck_at(work: Work, stage: Encryption) -> Work:
    verb = "send" if stage is Encryption.RECEIVE else "accept"
    effect = f"at the stage {stage.text}, nodes {verb} unencrypted packets"
    ways = "swarmlet update --encrypt; or, to do without: swarmlet update --no-encrypt"
    return replace(
        work,
        state=WorkState.HALFWAY,
        details="; ".join(filter(None, (effect, work.details))),
        advice="; then ".join(filter(None, (work.advice, ways))),
    )


def _ca_rotation(view: StoreView, cluster: Cluster) -> Iterator[Work]:
    work = cluster_outline("rotation of the CA", "ca", (cluster.next_ca or cluster.root_ca).cert)
    if cluster.next_ca is None:
        if cluster.root_ca.cross:
            yield replace(work, state=WorkState.SUCCEEDED)
        return
    work = replace(
        work,
        details="nodes are getting new certificates",
        why_it_goes_on="nodes may have their new certificates already",
        advice="swarmlet ca --wait names the nodes that it waits for",
        overdue_at=Instant(cluster.updated_at + OVERDUE_AFTER),
    )
    if down := sorted(node_name(view, ident) for ident in view.down_nodes()):
        work = replace(work, details=f"{work.details}; down: {name_first(down)}")
    yield work


def _backup(view: StoreView) -> Iterator[Work]:
    """Yield the progress of the last requested backup of the whole cluster, if any."""
    progress = progress_of(view)
    if view.cluster_backups is None or not progress.requested:
        return
    work = cluster_outline("backup of the cluster", "backup")
    owing = [group for group in view.volumes.ordered() if group.owed_since]
    awaited = [group.id for group in owing if awaits_backup(view, group)]
    is_under_way = progress.requested > progress.answered
    if is_under_way:
        yield replace(
            work,
            details=f"volumes left: {name_first(awaited)}" if awaited else "saving the state",
            why_it_goes_on="each volume's backup is work of its own, and the state's stops no task",
            advice="to leave a volume out: swarmlet work cancel VOLUME",
        )
        return
    work = replace(work, ended_at=max(progress.saved_at, progress.failed_at))
    reasons = [progress.error] if progress.error else []
    # The state is saved even if a volume's backup has failed, which must not pass for a success.
    if missing := [group.id for group in owing if group.id not in awaited]:
        reasons.append(f"not backed up: volume {name_first(missing)}")
    if reasons:
        details = "; ".join(reasons)
        yield replace(work, state=WorkState.FAILED, details=details, advice="swarmlet backup ls")
    else:
        yield replace(work, state=WorkState.SUCCEEDED)


def _recovery(view: StoreView, recovery: Recovery) -> Work:
    work = replace(
        cluster_outline(RECOVERY, RECOVERY, recovery.began_at),
        began_at=recovery.began_at,
        why_it_goes_on="the services stay stopped until their data is back",
        advice="swarmlet status says what each service waits for",
    )
    if not recovery.request_id:
        details = "setup --restore has not joined all machines yet"
        return replace(work, state=WorkState.WAITING, details=details)
    if recovery_progress.is_busy(view, recovery):
        loading = "; ".join(recovery_progress.loading_lines(view, recovery))
        return replace(work, details=loading or "starting the services")
    missing = [service.spec.name for service in held_services(view)]
    if recovery.image_error:
        missing.append("the images")
    if missing:
        return replace(work, state=WorkState.HALFWAY, details=f"not back: {name_first(missing)}")
    return replace(work, state=WorkState.SUCCEEDED)
