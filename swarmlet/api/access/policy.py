"""Applies the policy of stacks to a deployer's requests. For an admin, nothing is checked.

All checks read the unfiltered state (:mod:`swarmlet.control.access`).
"""

from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.control import admission
from swarmlet.control.access import (
    client_rights,
    confinement,
    fields,
    missing_grants,
    pushes,
    quota,
    references,
    verdict,
)
from swarmlet.control.access.denials import Denial, StackScope, describe, shorten
from swarmlet.control.access.ownership import Owners
from swarmlet.engine.core.volumes import confined_volume_problem, unchecked_volumes
from swarmlet.errors import NotAllowed, OutOfSequence
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import IMAGE, VOLUME
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.objects import Service, Task
from swarmlet.model.specs import ConfigSpec, SecretSpec, ServiceSpec, stack_of
from swarmlet.model.volumes.labels import KEEP, REPOSITORY
from swarmlet.model.volumes.retention import Retention
from swarmlet.runtime.clock import Seconds
from swarmlet.state.access import grants_of, is_by_deployer, is_outdated
from swarmlet.state.commands import PutService
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels

#: Timeout in seconds for a node's engine to describe a container or a volume.
_INSPECT_TIMEOUT: Final = Seconds(10.0)

#: Of the concurrent writes in all stacks of a pattern, one wins each round. With few tries,
#: pipelines would fail when many branches are pushed at once.
_VERDICT_TRIES: Final = 100


def refuse(call: ApiCall, action: str, denials: Iterable[Denial]) -> None:
    """Raise NotAllowed with all denials, if there are any. Docker's client shows no advice."""
    if listed := list(denials):
        raise NotAllowed(f"client {call.caller.name} may not {action}: {describe(listed)}")


def stack_denials(call: ApiCall, stack: str) -> list[Denial]:
    """The denial of an object whose label names none of the caller's stacks."""
    if call.caller.has_stack(stack):
        return []
    reason = f'"{shorten(stack)}" is another stack' if stack else "it is missing"
    remedy = f"write {' or '.join(call.caller.stacks)}"
    if any(map(stack_patterns.is_pattern, call.caller.stacks)):
        remedy += f"; {stack_patterns.RULE}"
    return [Denial(f"Labels.{STACK_LABEL}", reason, remedy)]


# --- services -----------------------------------------------------------------------------------


async def admit(call: ApiCall, spec: ServiceSpec, old: Service | None) -> ServiceSpec:
    """Check a spec against its stack's grants, before other checks act. Returns it as it will run.

    Raises NotAllowed.
    """
    if call.caller.is_admin:
        return admission.confine(call.backend.view(), spec, old, by_deployer=False)
    await fresh_view(call)
    action = f"deploy service {spec.name}"
    refuse(call, action, stack_denials(call, stack_of(spec)))
    view = call.unfiltered.view()
    service = Service(
        id=old.id if old else "", spec=admission.confine(view, spec, old, by_deployer=True)
    )
    if denials := verdict.judge_write(view, service):  # else the final verdict counts the quota
        refuse(call, action, [*denials, *quota.quota_denials(StackScope.of(view, spec), [service])])
    return service.spec


def warnings(call: ApiCall, spec: ServiceSpec, old: Service | None) -> Iterator[str]:
    """Warnings about a deployer's restrictions. A deployment gets most from its stack check."""
    view = call.unfiltered.view()
    if call.caller.is_admin:
        yield from (
            confinement.alias_warnings(view, spec) if old and view.confined.get(old.id) else ()
        )
        yield from client_rights.new_stack_warnings(view, stack_of(spec))
        yield from missing_grants.lockout_warnings(view, spec, old)
        return
    if not call.query.get("deployment"):
        yield from confinement.alias_warnings(view, spec)
        yield from filter(None, [old is None and confinement.limits(view, stack_of(spec))])
    if old and not is_by_deployer(view, old.spec):
        yield from confinement.takeover_warnings(view, spec, old)


async def put_service(call: ApiCall, command: PutService) -> None:
    """Commit a service; for a deployer, check grants and quota first. Raises NotAllowed.

    Raises OutOfSequence if the service changes before the commit, and FailedPrecondition for an
    admin's new stack whose name overlaps a deployer's stack.
    """
    if not call.caller.is_admin:
        await _put_for_deployer(call, command)
        return
    if stack := stack_of(command.service.spec):
        old = call.backend.view().service(command.service.id)
        if old is None or stack_of(old.spec) != stack:
            client_rights.require_no_overlap(call.backend.view(), stack)
    await call.backend.propose(command)


async def _put_for_deployer(call: ApiCall, command: PutService) -> None:
    """Judge and commit a service, again if the grants or the use of a quota change meanwhile."""
    for remaining in reversed(range(_VERDICT_TRIES)):
        judged = _judged(call, command)
        try:
            await call.backend.propose(judged)
        except OutOfSequence:
            if not remaining or not is_outdated(call.unfiltered.view(), judged):
                raise
        else:
            return


def _judged(call: ApiCall, command: PutService) -> PutService:
    """Check a deployer's write against its grants, and add their version to the command.

    Raises NotAllowed.
    """
    service = command.service
    scope = StackScope.of(call.unfiltered.view(), service.spec)
    if old := scope.view.service(service.id):
        require_changeable(call, old)
    denials = [
        *verdict.judge_write(scope.view, service),
        *quota.quota_denials(scope, [service]),
        *retention_denials(call, service.spec),
    ]
    refuse(call, f"deploy service {service.spec.name}", denials)
    return replace(command, grants_version=scope.grants.version)


def retention_denials(call: ApiCall, spec: ServiceSpec) -> Iterator[Denial]:
    """Refuse a deploy-only client's change of how many backups of a volume are kept."""
    if call.caller.deploy_only and (keep := _asked_retention(call.unfiltered.view(), spec)):
        groups = references.volume_groups(scope := StackScope.of(call.unfiltered.view(), spec))
        if any(g.backed_up_at and KEEP.read(group_labels(scope.view, g)) != keep for g in groups):
            yield Denial(f"Labels.{KEEP.name}", "another value may delete backups", "ask an admin")


def _asked_retention(view: StoreView, spec: ServiceSpec) -> Retention | None:
    """The backup retention that a spec asks for.

    If it drops its own setting, that of the cluster's backups takes its place.
    """
    old = view.service_by_name(spec.name)
    drops_own = old is not None and KEEP.name in old.spec.labels and KEEP.name not in spec.labels
    if drops_own and view.cluster_backups and REPOSITORY.name not in spec.labels:
        return KEEP.read(view.cluster_backups.volume_labels)
    return KEEP.read(spec.labels)


def require_changeable(call: ApiCall, service: Service | None) -> None:
    """Refuse a deployer's change of a service that exceeds its stack's grants."""
    if service is not None and not call.caller.is_admin:
        action = f"change service {service.spec.name}, which exceeds the grants of its stack"
        refuse(call, action, verdict.judge_stored(call.unfiltered.view(), service))


async def require_enterable(call: ApiCall, task: Task) -> None:
    """Refuse a deployer's exec or cp in a task that exceeds its stack's grants."""
    if call.caller.is_admin:
        return
    view = call.unfiltered.view()
    service = view.service(task.service_id)
    if service is None:
        raise NotAllowed(f"service {task.service_name} was removed; only an admin can enter it")
    action = f"enter service {service.spec.name}, which exceeds the grants of its stack"
    if rehearsal := view.rehearsal_in(stack_of(service.spec)):
        # A copy has no grants of its own, so its original was judged.
        if service.spec.name in rehearsal.admins_only:
            raise NotAllowed(f"client {call.caller.name} may not {action}")
        return
    refuse(call, action, verdict.judge_stored(view, service, task))
    has_volumes = any(m.type == "volume" and m.source for m in task.spec.container.mounts)
    if has_volumes and (
        problem := await _mounted_volume_problem(call, task, stack_of(service.spec))
    ):
        raise NotAllowed(f"client {call.caller.name} may not {action}: {problem}")


async def _mounted_volume_problem(call: ApiCall, task: Task, stack: str) -> str:
    """Check a container's volumes; nodes skip that check for services that only admins wrote."""
    granted = grants_of(call.unfiltered.view(), stack).of(VOLUME)
    is_local = task.node_id == call.unfiltered.local_state().node_id
    engine = call.engine if is_local else await call.unfiltered.engine_of(task.node_id)

    async def inspect(path: str) -> Json:
        response = await engine.request("GET", path, seconds=_INSPECT_TIMEOUT)
        return msgspec.json.decode(response.body)

    container = await inspect(f"/containers/{quote(task.container_id, safe='')}/json")
    names = (mount.get("Name") or "" for mount in container.get("Mounts") or ())
    unchecked = set(unchecked_volumes(stack, granted, names))
    # Other nodes list their volumes for a manager, but do not inspect single ones.
    for volume in ((await inspect("/volumes")).get("Volumes") or ()) if unchecked else ():
        if volume["Name"] in unchecked and (problem := confined_volume_problem(stack, volume)):
            return problem
    return ""


# --- networks, secrets, configs and images ------------------------------------------------------


async def admit_object(call: ApiCall, spec: NetworkSpec | SecretSpec | ConfigSpec) -> None:
    """Judge the spec of a network, secret or config. Raises NotAllowed."""
    if not call.caller.is_admin:
        await fresh_view(call)
        noun = type(spec).__name__.removesuffix("Spec").lower()
        refuse(call, f"write {noun} {spec.name}", object_denials(call, spec))


def object_denials(call: ApiCall, spec: NetworkSpec | SecretSpec | ConfigSpec) -> list[Denial]:
    """Why a deployer may not write a network, secret or config."""
    stack = spec.labels.get(STACK_LABEL, "")
    scope = StackScope(call.unfiltered.view(), stack)
    return stack_denials(call, stack) or list(fields.spec_denials(scope, "", spec))


def require_repository(call: ApiCall, repository: str) -> None:
    """Refuse a deployer's use of a repository of the image store that none of its stacks has."""
    denials = [list(pushes.push_denials(s, repository)) for s in _scopes(call, repository)]
    refuse(call, "push this image", denials[0] if denials and all(denials) else ())


def own_repositories(call: ApiCall, repositories: Iterable[str]) -> set[str]:
    """The repositories of the image store that belong to one of the caller's stacks."""
    names = {repository: repository.replace("__", ":") for repository in repositories}
    scopes = _scopes(call)
    owners = Owners(call.unfiltered.view())
    return {
        repository
        for repository, name in names.items()
        if call.caller.has_stack(owners.owner(IMAGE, name))
        or any(pushes.has_repository(scope, name) for scope in scopes)
    }


def require_image(call: ApiCall, image: str) -> None:
    """Refuse a deployer's look-up of an image that another stack has pushed."""
    scopes = _scopes(call, pushes.repository_name(image))
    denials = [list(references.image_denials(scope, "Image", image)) for scope in scopes]
    refuse(call, "use this image", denials[0] if denials and all(denials) else ())


def _scopes(call: ApiCall, repository: str = "") -> list[StackScope]:
    """The caller's stacks and patterns that may have a right to an image; none for an admin.

    A request for an image names no stack. A stack has more rights than its pattern only if the
    repository is named after it, or if it has a grant of its own.
    """
    caller = call.caller
    if caller.is_admin:
        return []
    view = call.unfiltered.view()
    named = filter(caller.has_stack, [repository.partition("_")[0]])
    granted = [s for s, grants in view.grants.items() if grants.of(IMAGE) and caller.has_all_of(s)]
    selectors = dict.fromkeys((*named, *caller.stacks, *sorted(granted)))
    return [StackScope(view, selector) for selector in selectors or ("",)]
