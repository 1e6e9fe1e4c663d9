"""Decides the number of replicas when a client updates the spec of an autoscaled service.

Clients send whole specs, so the number alone does not show their intent. The API therefore shows
the number a second time, in ``CURRENT_LABEL``. A spec without that label comes from a file. If both
agree, the client edited another field. Only if they differ has a user scaled by hand.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from swarmlet.control.task_template import is_same_version
from swarmlet.errors import InvalidInput
from swarmlet.model.autoscaling import (
    CURRENT_LABEL,
    MAX,
    MIN,
    PAUSED,
    ScalingPolicy,
    scaling_policy,
)
from swarmlet.model.objects import ScalingStatus, Service
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.store import StoreView


def shown_spec(spec: ServiceSpec) -> ServiceSpec:
    """The spec for API clients: if autoscaled, with its number of replicas repeated in a label."""
    if scaling_policy(spec) is None:
        return spec
    return replace(spec, labels=spec.labels | {CURRENT_LABEL: str(spec.replicas)})


def initial_spec(requested: ServiceSpec) -> ServiceSpec:
    """The spec of a new service, with replicas within its autoscaling range, or 0 if it sleeps."""
    spec = _without_current(requested)
    policy = scaling_policy(spec)
    return spec.with_replicas(_allowed(policy, spec.replicas)) if policy else spec


def keep_replicas(old: ServiceSpec, new: ServiceSpec) -> ServiceSpec:
    """The new spec with the present number of replicas, if it is autoscaled or a sidecar."""
    if is_sidecar(old) and is_sidecar(new):
        return replace(new, mode=old.mode)
    policy = scaling_policy(new)
    if policy is None:
        return new
    before = scaling_policy(old)
    if before is None:  # a file that has just lost its "replicas" must not shrink the service
        return new.with_replicas(_allowed(policy, max(old.replicas, new.replicas)))
    if not old.replicas:  # asleep or stopped
        # A new version must run once, or its first client would be the one to test it.
        wakes = not policy.sleeps or not is_same_version(old, new)
        return new.with_replicas(policy.clamp(0) if before.sleeps and wakes else 0)
    return new.with_replicas(_allowed(policy, old.replicas))


def edited_spec(
    service: Service, requested: ServiceSpec, now: Instant
) -> tuple[ServiceSpec, ScalingStatus | None]:
    """The spec and scaling status to store after a client's update. Raises InvalidInput."""
    seen, spec = requested.labels.get(CURRENT_LABEL), _without_current(requested)
    policy, before, wanted = scaling_policy(spec), service.spec.replicas, spec.replicas
    is_untouched = seen == str(wanted)
    previous = scaling_policy(service.spec)
    if policy is None:
        if previous and is_untouched:  # if it is asleep, no client could wake it any more
            spec = spec.with_replicas(before or (previous.clamp(1) if previous.sleeps else 0))
        return spec, None
    if seen is None or is_untouched:
        spec, status = keep_replicas(service.spec, spec), service.scaling if previous else None
        if status and spec.replicas and not before:
            status = replace(status, at=now, message=f"0 -> {spec.replicas}: for an update")
        return spec, status
    if wanted and _allowed(policy, wanted) != wanted:
        bound = MIN if wanted < policy.minimum else MAX
        raise InvalidInput(
            f"service {spec.name} is autoscaled, and its labels do not allow {wanted} replicas; "
            f"set {bound.name}={wanted} first"
        )
    # Starting a stopped service sets no minimum, and stopping one needs no hold.
    manual = (1 if wanted >= before else -1) if wanted and before else 0
    return spec, ScalingStatus(
        at=now,
        message=f"{before} -> {wanted}: by hand",
        manual=manual,
        manual_at=now,
        data_nodes=service.scaling.data_nodes if service.scaling else (),
    )


def replaced_settings(old: ServiceSpec, stored: ServiceSpec) -> Iterator[str]:
    """Warnings if an update resumes paused autoscaling, or cuts replicas by a lower maximum."""
    before, after = scaling_policy(old), scaling_policy(stored)
    if before is None or after is None:
        return
    if before.paused and PAUSED.name not in stored.labels:
        yield f"autoscaling of {stored.name} resumes; to keep it paused, set {PAUSED.name}=true"
    is_narrower = before.paused or after.maximum < before.maximum
    if is_narrower and not after.paused and after.maximum == stored.replicas < old.replicas:
        yield (
            f"{stored.name} shrinks from {old.replicas} to {stored.replicas} replicas; "
            f"to keep them, raise {MAX.name}"
        )


def keep_range(old: ServiceSpec, new: ServiceSpec, stable: ServiceSpec) -> ServiceSpec:
    """Copy an edit of the autoscaler's min, max or pause label to a canary's stable spec."""
    names = [label.name for label in (MIN, MAX, PAUSED)]
    edited = [name for name in names if old.labels.get(name) != new.labels.get(name)]
    labels = {name: value for name, value in stable.labels.items() if name not in edited}
    labels |= {name: new.labels[name] for name in edited if name in new.labels}
    changed = replace(stable, labels=labels)
    return changed if scaling_policy(stable) and scaling_policy(changed) else stable


def edit_warnings(
    view: StoreView, requested: ServiceSpec, stored: ServiceSpec, old: ServiceSpec | None = None
) -> list[str]:
    """Warnings that the autoscaler will ignore a new spec, or that it undoes manual settings."""
    policy = scaling_policy(stored)
    if policy is not None and view.format < formats.V0_2:
        return ["autoscaling waits until all managers run this release of swarmlet"]
    if policy is not None and not policy.sleeps and requested.replicas and not stored.replicas:
        return [f"{stored.name} was scaled to 0 by hand, and stays so until you scale it up"]
    return list(replaced_settings(old, stored)) if old else []


def _allowed(policy: ScalingPolicy, replicas: int) -> int:
    is_free = (policy.paused and policy.targets) or (policy.sleeps and not replicas)
    return replicas if is_free else policy.clamp(replicas)


def _without_current(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, labels={k: v for k, v in spec.labels.items() if k != CURRENT_LABEL})
