"""``/swarmlet/stacks/{name}/rehearsals``: begins, reports and ends the rehearsals of a stack."""

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from swarmlet.api.access import ownership, policy
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import typed_route
from swarmlet.control.access.ownership import StackObject
from swarmlet.control.stacks.files import needed_files
from swarmlet.control.stacks.rehearsals import draft, progress, rights, unfinished
from swarmlet.errors import FailedPrecondition, InvalidInput, NotAllowed, NotFound, OutOfSequence
from swarmlet.features.stacks import plans, wanted
from swarmlet.features.stacks.handover import admit_plan
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.model import capabilities
from swarmlet.model.access.roles import Permission
from swarmlet.model.api.plan_routes import MAX_PLAN_BYTES, FailureReport
from swarmlet.model.api.stack_rehearsals import (
    END_REHEARSAL,
    LIST_REHEARSALS,
    REHEARSE,
    RehearsalList,
    RehearsalReport,
    RehearseRequest,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.paths import name_some
from swarmlet.model.specs import decode_spec
from swarmlet.model.stack_plans import Plan, PlanKind
from swarmlet.model.stack_rehearsals import Rehearsal, RehearsalPhase, copy_name
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import PutRehearsal
from swarmlet.state.lookup import node_name
from swarmlet.state.plans import find_plan, running_plan
from swarmlet.state.store import StoreView

#: Tries of a write, since the leader changes the record too.
_TRIES: Final = 10


async def rehearse(call: ApiCall, request: RehearseRequest) -> RehearsalReport:
    """Try a deployment on an isolated copy of a stack and its data, which the leader then removes.

    It is a conflict while the stack has another copy, or a plan that runs.
    """
    stack = call.params["name"]
    asked = request.deployment
    call = plans.for_plan(call, asked.id)
    ident = call.params["id"]
    view = await _supported_view(call)
    if (known := view.rehearsals.get(ident)) and known.stack == stack:
        return _report(call, known)  # its answer was lost
    _require_possible(view, stack, ident, asked.kind)

    # Whatever would refuse the deployment refuses its rehearsal, a deployer's limits included.
    real = (await admit_plan(call, await wanted.plan_request(call, asked))).plan
    listings = (await VolumeClient(call.backend.nodes()).survey()).listings
    view = call.unfiltered.view()
    _require_possible(view, stack, ident, asked.kind)
    now = call.backend.now()
    rehearsal = Rehearsal(
        id=ident,
        stack=stack,
        author=real.author,
        by_deployer=real.by_deployer,
        began_at=now,
        give_up_at=Instant(now + progress.LONGEST + real.timeout),
        keeps=request.keeps,
        uploads=tuple(sorted(_uploads(call, real))),
    )
    rehearsal = draft.with_copy(view, rehearsal, real, listings, call.backend.new_id)
    rights.require_free_name(view, rehearsal)
    if rehearsal.by_deployer:
        policy.refuse(call, f"rehearse {stack}", rights.denials(view, rehearsal, listings))
    if len(msgspec.msgpack.encode(rehearsal)) > MAX_PLAN_BYTES:
        raise FailedPrecondition(
            "these services have too many settings for one rehearsal", advice="name some of them"
        )
    await call.backend.propose(PutRehearsal(rehearsal=rehearsal))
    return _report(call, rehearsal)


async def list_rehearsals(call: ApiCall, _: Nothing) -> RehearsalList:
    """List a stack's rehearsals that run or have just ended, with their progress."""
    view = await _supported_view(call)
    # A manager without a quorum would say for ever that one runs.
    for reason in filter(None, (call.backend.stale_reason(), *call.stale_reasons)):
        raise reason
    own = (each for each in view.rehearsals.values() if each.stack == call.params["name"])
    ordered = sorted(own, key=lambda each: each.began_at)
    return RehearsalList(rehearsals=tuple(_report(call, each) for each in ordered))


async def end_rehearsal(call: ApiCall, _: Nothing) -> Nothing:
    """End a rehearsal, and have its copy removed now."""
    stack, ident = call.params["name"], call.params["id"]

    async def end() -> None:
        view = await _supported_view(call)
        rehearsal = view.rehearsals.get(ident)
        if rehearsal is None or rehearsal.stack != stack:
            raise NotFound(f"stack {stack} has no rehearsal {ident}")
        if not (call.caller.is_admin or rehearsal.by_deployer):
            raise NotAllowed(f"only an admin can end an admin's rehearsal of {stack}")
        if rehearsal.holds_name:
            reason = f"{call.caller.name or 'somebody'} has ended it"
            ended = progress.given_up(view, rehearsal, reason, call.backend.now())
            await call.backend.propose(PutRehearsal(rehearsal=ended))

    await retry_on_conflict(end, tries=_TRIES)
    return Nothing()


async def _supported_view(call: ApiCall) -> StoreView:
    """The whole state, for a caller who has the stack."""
    ownership.require_own_stack(call.caller, call.params["name"])
    (await fresh_view(call)).require(capabilities.STACK_REHEARSALS)
    return call.unfiltered.view()


def _require_possible(view: StoreView, stack: str, ident: str, kind: PlanKind) -> None:
    if kind is not PlanKind.DEPLOYMENT:
        raise InvalidInput(f"Kind: only a deployment can be rehearsed, not a {kind}")
    is_used = ident in view.rehearsals or find_plan(view, copy_name(stack), ident)
    if is_used or not re.fullmatch(r"[a-z0-9]{1,64}", ident):
        raise InvalidInput("ID: a new one of up to 64 lower-case letters and digits is wanted")
    older = (node for node in view.nodes() if node.lacks(capabilities.STACK_REHEARSALS))
    if names := sorted(node.display_name for node in older):
        raise FailedPrecondition(
            f"nodes with an older release of swarmlet cannot rehearse: {name_some(names)}",
            advice="upgrade swarmlet on all nodes",
        )
    # During a deployment, the data may be halfway through a migration.
    if view.rehearsal_in(copy_name(stack)) or running_plan(view, stack):
        raise OutOfSequence(f"stack {stack}")


def _uploads(call: ApiCall, real: Plan) -> Iterator[str]:
    """The IDs of the files and networks that the command has just added for its specs."""
    view = call.unfiltered.view()
    specs = list(filter(None, (decode_spec(step.spec) for step in real.steps)))
    networks = {each.target for spec in specs for each in spec.effective_networks}
    for ident in needed_files(view, specs) | networks:
        stored: StackObject | None = view.secrets.get(ident) or view.configs.get(ident)
        stored = stored or view.network(ident)
        if stored is None or stored.spec.labels.get(STACK_LABEL) != call.params["name"]:
            continue
        if 0 < real.asked_at <= stored.created_at:
            with suppress(NotAllowed):  # the leader must not remove what the caller could not
                if not call.caller.is_admin:
                    ownership.require_removable(view, call.caller, ident)
                yield ident


def _report(call: ApiCall, rehearsal: Rehearsal) -> RehearsalReport:
    view = call.unfiltered.view()
    plan = find_plan(view, rehearsal.copy, rehearsal.id)
    failure = None
    if cause := rehearsal.failure:
        message = cause.plain_message or cause.message
        failure = FailureReport(
            cause=cause.cause, message=message, service=cause.service, code=cause.code
        )
    jobs = rehearsal.jobs if rehearsal.has_outcome else progress.ended_jobs(view, rehearsal)
    is_decided = rehearsal.phase is RehearsalPhase.DECIDED
    is_verifying = rehearsal.phase is RehearsalPhase.VERIFYING
    wait = unfinished.awaited(view, rehearsal) if is_verifying else None
    copied = (name for source in rehearsal.sources for name in source.names)
    return RehearsalReport(
        id=rehearsal.id,
        copy=rehearsal.copy,
        author=rehearsal.author.name,
        phase=rehearsal.phase,
        has_outcome=rehearsal.has_outcome,
        keeps=rehearsal.keeps,
        volumes=tuple(name for name in copied if not is_anchor(name)),
        copying_took=rehearsal.copying_took,
        left_out=rehearsal.left_out,
        run_first=rehearsal.run_first,
        started=tuple(rehearsal.in_production(s.service) for s in plan.taken) if plan else (),
        jobs=tuple(jobs),
        waits_for=f"{rehearsal.in_production(wait.service)}: {wait.reason}" if wait else "",
        verified=rehearsal.verified,
        warnings=rehearsal.warnings,
        failure=failure,
        failed_task=rehearsal.failed_task,
        output=rehearsal.output if call.caller.has(Permission.OPERATE) else "",
        stays_for=max(0, rehearsal.remove_at - call.backend.now()) if is_decided else 0,
        absent_nodes=tuple(node_name(view, n) for n in rehearsal.nodes if n in view.down_nodes()),
    )


ROUTES: Final = (
    typed_route(REHEARSE, rehearse),
    typed_route(LIST_REHEARSALS, list_rehearsals),
    typed_route(END_REHEARSAL, end_rehearsal),
)
