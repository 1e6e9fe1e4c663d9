"""The API of the cluster's backups. It is for admins."""

from typing import Final

import msgspec

from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routing import ADMIN, routes, typed_route
from swarmlet.control.cluster_backups import coverage, health, timing
from swarmlet.control.volumes import checks
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.features.base import Feature
from swarmlet.features.cluster_backups.node import BackupPlace, EnableBackups
from swarmlet.model import rehearsal
from swarmlet.model.api_routes import Nothing
from swarmlet.model.cluster_backups.layout import parse_place
from swarmlet.model.cluster_backups.routes import CONFIRM, PasswordReceipt
from swarmlet.model.cluster_backups.settings import UNSET_KEEP, ClusterBackups
from swarmlet.model.cron import NEVER, parse_cron
from swarmlet.model.json_types import Json
from swarmlet.model.volumes.checks import RepositoryCheck
from swarmlet.model.volumes.records import OperationResult
from swarmlet.model.volumes.retention import parse_retention
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.cluster_backups import progress_of
from swarmlet.state.commands import (
    NoteBackupPassword,
    PutRepositoryCheck,
    RequestClusterBackup,
    SetClusterBackups,
)
from swarmlet.state.store import StoreView

_TRIES: Final = 5


class _EnableBody(msgspec.Struct, rename="pascal"):
    place: str = ""
    #: The values of backup.env in the exact form, in base64. ``EnableBackups`` explains the rest.
    secret: bytes = b""
    earlier_secret: bytes = b""
    doubt: str = ""
    schedule: str = ""
    keep: str = ""
    confirms: bool = False


class _CheckBody(msgspec.Struct, rename="pascal"):
    forget_damaged: bool = False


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
    if view.format < formats.V0_5:
        raise formats.older_manager("cannot back up the cluster")


async def show_backups(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/cluster-backups``: the settings, and the latest backup of each part."""
    view = await fresh_view(call)
    settings = view.cluster_backups
    volumes = [
        {
            "Names": volume.names,
            "Repository": volume.repository,
            "BackedUpAt": _time(volume.backed_up_at),
            "HasPlace": volume.has_place,
            "Status": volume.status,
            "IsBusy": volume.is_busy,
            "IsAwaited": volume.is_awaited,
            "Last": _last_backup(volume.last_backup),
            "Pause": volume.pause,
            "IsDamaged": volume.has_lost_latest,
            "IsGivenUp": volume.is_given_up,
            "IsUnchecked": volume.is_unchecked,
        }
        for volume in coverage.volume_coverage(view, call.backend.now())
    ]
    shown: Json = {
        "Volumes": volumes,
        "LeftOut": list(coverage.left_out(view)),
        "TakesFullBackups": view.format >= formats.V0_6,
        "Repositories": [_repository(view, check) for check in health.repositories(view)],
    }
    if settings is None:
        return ApiResponse({"Place": "", **shown})
    progress = progress_of(view)
    problems = timing.backup_problems(view, call.backend.now())
    check = health.states_check(view)
    state = {
        "ID": progress.backup_id,
        "Repository": settings.cluster_repository,
        "BackedUpAt": _time(progress.saved_at),
        "NextAt": ""
        if timing.is_paused(view)
        else _time(timing.next_scheduled(settings, progress)),
        "Images": progress.images,
        "Answered": progress.answered,
        "Error": progress.error,
        "Problems": [problem.reason for problem in problems],
        "IsDamaged": bool(check and check.is_lost(progress.backup_id)),
    }
    terms = {"Place": settings.place, "Schedule": settings.schedule, "Keep": settings.keep}
    return ApiResponse({**terms, "KeepsRecent": settings.keeps_by_default, "State": state, **shown})


def _last_backup(result: OperationResult | None) -> Json:
    if result is None:
        return None
    return {"Message": result.message, "Failed": bool(result.failures), "Index": result.attempt}


def _repository(view: StoreView, check: RepositoryCheck) -> Json:
    problem = health.problem_of(view, check)
    return {
        "Repository": check.repository,
        "CheckedAt": _time(check.checked_at),
        "IsAwaited": check.requested > check.answered,
        "Obstacle": health.obstacle(view, check),
        "Problem": f"{problem.title}: {problem.reason}" if problem else "",
        "Advice": problem.advice if problem else "",
    }


async def list_states(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/cluster-backups/states``: the states in the place, the oldest first."""
    view = await fresh_view(call)
    settings = _require_on(view)
    own_id = view.cluster.id if view.cluster else ""
    repository = call.backend.part(BackupPlace).repository(settings.place, settings.secret)
    check = health.states_check(view)
    entries = [
        {
            "ID": state.id,
            "CreatedAt": rfc3339(state.taken_at),
            "Images": len(state.images),
            "IsOwn": state.cluster_id == own_id,
            "IsDamaged": bool(
                check and any(map(check.is_damaged, (state.id, *state.images.values())))
            ),
        }
        for state in await repository.states()
    ]
    return ApiResponse({"States": entries})


async def enable_backups(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/cluster-backups/enable``: check a place, and back up the cluster there."""
    body = await call.body(_EnableBody)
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
    return ApiResponse(
        {
            "Place": place,
            "Password": reply.password,
            "AwaitsReceipt": reply.awaits_receipt,
            "IsNew": reply.is_new,
            "PrivateCA": reply.has_ca,
            "Warnings": reply.warnings,
            "Backup": msgspec.to_builtins(reply.first),
        }
    )


async def confirm_password(call: ApiCall, receipt: PasswordReceipt) -> Nothing:
    """Record that the password was shown to a user."""
    if progress_of(await fresh_view(call)).is_password_unseen:
        await call.backend.propose(NoteBackupPassword(place=receipt.place, is_unseen=False))
    return Nothing()


async def request_backup(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/cluster-backups/now``: back up the state, with ``volumes`` these too."""

    async def request() -> Json:
        view = await fresh_view(call)
        _require_writable(view)
        _require_on(view)
        if timing.is_paused(view):  # the request would wait for ever
            raise FailedPrecondition(
                "the cluster is being restored, and saves no state until that has ended",
                advice="swarmlet status shows what it waits for",
            )
        if call.flag("volumes") and (full := timing.full_backup(view)):
            await call.backend.propose(*timing.commands_for(full))
            return msgspec.to_builtins(full)
        number = progress_of(view).requested + 1
        await call.backend.propose(RequestClusterBackup(number=number))
        return {"Number": number}

    return ApiResponse(await retry_on_conflict(request, tries=_TRIES))


async def request_check(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/cluster-backups/check``: request a check of each repository with backups."""
    forgets = (await call.body(_CheckBody)).forget_damaged

    async def request() -> None:
        view = await fresh_view(call)
        if view.format < formats.V0_6:
            raise formats.older_manager("cannot check backups")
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
    return ApiResponse()


async def disable_backups(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/cluster-backups/disable``: stop the backups. Those in the place stay."""
    if (await fresh_view(call)).cluster_backups:
        await call.backend.propose(SetClusterBackups(settings=None))
    return ApiResponse()


ROUTES: Final = routes(
    ("GET", "/swarmlet/cluster-backups", ADMIN, show_backups),
    ("GET", "/swarmlet/cluster-backups/states", ADMIN, list_states),
    ("POST", "/swarmlet/cluster-backups/enable", ADMIN, enable_backups),
    ("POST", "/swarmlet/cluster-backups/now", ADMIN, request_backup),
    ("POST", "/swarmlet/cluster-backups/check", ADMIN, request_check),
    ("POST", "/swarmlet/cluster-backups/disable", ADMIN, disable_backups),
)

CLUSTER_BACKUPS: Final = Feature(
    routes=(*ROUTES, typed_route(CONFIRM, confirm_password)), parts=(BackupPlace,)
)
