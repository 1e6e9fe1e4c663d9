"""The API of the cluster's backups. It is for admins."""

from typing import Final

from msgspec.structs import replace

from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import routes, typed_route
from swarmlet.control.cluster_backups import coverage, health, timing
from swarmlet.control.volumes import checks
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.features.base import Feature
from swarmlet.features.cluster_backups.node import BackupPlace, EnableBackups
from swarmlet.model import capabilities, rehearsal
from swarmlet.model.api import cluster_backups as declared
from swarmlet.model.api.cluster_backups import (
    BackupCheckRequest,
    BackupOverview,
    BackupQuery,
    EnabledBackups,
    EnableRequest,
    LastBackup,
    ListedState,
    PasswordReceipt,
    RepositoryHealth,
    RequestedBackup,
    SavedVolumes,
    StateBackups,
    StateList,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.cluster_backups.layout import parse_place
from swarmlet.model.cluster_backups.settings import UNSET_KEEP, ClusterBackups
from swarmlet.model.cron import NEVER, parse_cron
from swarmlet.model.volumes.checks import RepositoryCheck
from swarmlet.model.volumes.records import OperationResult
from swarmlet.model.volumes.retention import parse_retention
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import Instant
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.commands import (
    NoteBackupPassword,
    PutRepositoryCheck,
    RequestClusterBackup,
    SetClusterBackups,
)
from swarmlet.state.store import StoreView

_TRIES: Final = 5


def _time(instant: Instant) -> str:
    return rfc3339(instant) if 0 < instant < NEVER else ""


def _require_on(view: StoreView) -> ClusterBackups:
    if view.cluster_backups is None:
        raise FailedPrecondition(
            "the cluster's backups are off", advice="swarmlet backup enable PLACE turns them on"
        )
    return view.cluster_backups


def _require_writable(view: StoreView) -> None:
    if view.is_rehearsal:
        raise rehearsal.refusal("saves no backups")
    view.require(capabilities.CLUSTER_BACKUPS)


async def show_backups(call: ApiCall, _: Nothing) -> BackupOverview:
    """``GET /swarmlet/cluster-backups``: the settings, and the latest backup of each part."""
    view = await fresh_view(call)
    settings = view.cluster_backups
    volumes = [
        SavedVolumes(
            names=volume.names,
            repository=volume.repository,
            backed_up_at=_time(volume.backed_up_at),
            has_place=volume.has_place,
            status=volume.status,
            is_busy=volume.is_busy,
            is_awaited=volume.is_awaited,
            last=_last_backup(volume.last_backup),
            pause=volume.pause,
            unpaused=volume.unpaused or "",
            is_damaged=volume.has_lost_latest,
            is_given_up=volume.is_given_up,
            is_unchecked=volume.is_unchecked,
        )
        for volume in coverage.volume_coverage(view, call.backend.now())
    ]
    overview = BackupOverview(
        place="",
        volumes=tuple(volumes),
        left_out=tuple(coverage.left_out(view)),
        takes_full_backups=view.supports(capabilities.FULL_BACKUPS),
        repositories=tuple(_repository(view, check) for check in health.repositories(view)),
    )
    if settings is None:
        return overview
    progress = progress_of(view)
    problems = timing.backup_problems(view, call.backend.now())
    check = health.states_check(view)
    state = StateBackups(
        id=progress.backup_id,
        repository=settings.cluster_repository,
        backed_up_at=_time(progress.saved_at),
        next_at="" if timing.is_paused(view) else _time(timing.next_scheduled(settings, progress)),
        images=progress.images,
        answered=progress.answered,
        error=progress.error,
        problems=tuple(problem.reason for problem in problems),
        is_damaged=bool(check and check.is_lost(progress.backup_id)),
    )
    return replace(
        overview,
        place=settings.place,
        schedule=settings.schedule,
        keep=settings.keep,
        keeps_recent=settings.keeps_by_default,
        state=state,
    )


def _last_backup(result: OperationResult | None) -> LastBackup | None:
    if result is None:
        return None
    return LastBackup(message=result.message, failed=bool(result.failures), index=result.attempt)


def _repository(view: StoreView, check: RepositoryCheck) -> RepositoryHealth:
    problem = health.problem_of(view, check)
    return RepositoryHealth(
        repository=check.repository,
        checked_at=_time(check.checked_at),
        is_awaited=check.requested > check.answered,
        obstacle=health.obstacle(view, check),
        problem=f"{problem.title}: {problem.reason}" if problem else "",
        advice=problem.advice if problem else "",
    )


async def list_states(call: ApiCall, _: Nothing) -> StateList:
    """``GET /swarmlet/cluster-backups/states``: the backups of the state, the oldest first."""
    view = await fresh_view(call)
    settings = _require_on(view)
    own_id = view.cluster.id if view.cluster else ""
    repository = call.backend.part(BackupPlace).repository(settings.place, settings.secret)
    check = health.states_check(view)
    entries = [
        ListedState(
            id=state.id,
            created_at=rfc3339(state.taken_at),
            images=len(state.images),
            is_own=state.cluster_id == own_id,
            is_damaged=bool(
                check and any(map(check.is_damaged, (state.id, *state.images.values())))
            ),
        )
        for state in await repository.states()
    ]
    return StateList(states=tuple(entries))


async def enable_backups(call: ApiCall, body: EnableRequest) -> EnabledBackups:
    """``POST /swarmlet/cluster-backups/enable``: check a location, and turn backups to it on."""
    try:
        place = parse_place(body.place)
    except ValueError as exc:
        raise InvalidInput(f"invalid place for backups: {exc}") from None
    try:
        if body.schedule:
            parse_cron(body.schedule)
        if body.keep not in {"", UNSET_KEEP}:
            parse_retention(body.keep)
    except ValueError as exc:
        raise InvalidInput(str(exc)) from None
    _require_writable(await fresh_view(call))
    request = EnableBackups(
        place=place,
        secret=body.secret,
        earlier_secret=body.earlier_secret,
        doubt=body.doubt,
        schedule=body.schedule,
        keep=body.keep,
        confirms=body.confirms,
    )
    reply = await call.backend.part(BackupPlace).enable(request)
    return EnabledBackups(
        place=place,
        password=reply.password,
        awaits_receipt=reply.awaits_receipt,
        is_new=reply.is_new,
        private_ca=reply.has_ca,
        warnings=reply.warnings,
        backup=reply.first,
    )


async def confirm_password(call: ApiCall, receipt: PasswordReceipt) -> Nothing:
    """Record that the password was shown to a user."""
    if progress_of(await fresh_view(call)).is_password_unseen:
        await call.backend.propose(NoteBackupPassword(place=receipt.place, is_unseen=False))
    return Nothing()


async def request_backup(call: ApiCall, query: BackupQuery) -> RequestedBackup:
    """``POST /swarmlet/cluster-backups/now``: back up the state, and optionally all ``volumes``."""

    async def request() -> RequestedBackup:
        view = await fresh_view(call)
        _require_writable(view)
        _require_on(view)
        if timing.is_paused(view):  # the request would wait for ever
            raise FailedPrecondition(
                "the cluster is being restored, and saves no state until that has ended",
                advice="swarmlet status shows what it waits for",
            )
        if query.volumes and (full := timing.full_backup(view)):
            await call.backend.propose(*timing.commands_for(full))
            return RequestedBackup(number=full.number, index=full.index)
        number = progress_of(view).requested + 1
        await call.backend.propose(RequestClusterBackup(number=number))
        return RequestedBackup(number=number)

    return await retry_on_conflict(request, tries=_TRIES)


async def request_check(call: ApiCall, body: BackupCheckRequest) -> Nothing:
    """``POST /swarmlet/cluster-backups/check``: request a check of each repository with backups."""
    forgets = body.forget_damaged

    async def request() -> None:
        view = await fresh_view(call)
        view.require(capabilities.BACKUP_CHECKS)
        if view.is_rehearsal:
            raise rehearsal.refusal("checks no backups")
        if view.is_recovering:
            raise FailedPrecondition(
                "the cluster is being restored, and checks no backups until that has ended",
                advice="swarmlet status shows what it waits for",
            )
        wanted = (
            checks.requested_by_user(view, c, forgets=forgets) for c in health.repositories(view)
        )
        if commands := [PutRepositoryCheck(check=check) for check in wanted]:
            await call.backend.propose(*commands)

    await retry_on_conflict(request, tries=_TRIES)
    return Nothing()


async def disable_backups(call: ApiCall, _: Nothing) -> Nothing:
    """``POST /swarmlet/cluster-backups/disable``: turn backups off, and keep existing ones."""
    if (await fresh_view(call)).cluster_backups:
        await call.backend.propose(SetClusterBackups(settings=None))
    return Nothing()


ROUTES: Final = routes(
    typed_route(declared.SHOW, show_backups),
    typed_route(declared.STATES, list_states),
    typed_route(declared.ENABLE, enable_backups),
    typed_route(declared.CONFIRM, confirm_password),
    typed_route(declared.NOW, request_backup),
    typed_route(declared.CHECK, request_check),
    typed_route(declared.DISABLE, disable_backups),
)

CLUSTER_BACKUPS: Final = Feature(routes=ROUTES, parts=(BackupPlace,))
