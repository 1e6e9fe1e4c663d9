"""Decides the number of replicas when a client updates the spec of an autoscaled service.

Clients send whole specs, so the number alone does not show their intent. The API therefore shows
the number a second time, in ``CURRENT_LABEL``. A spec without that label comes from a file. If both
agree, the client edited another field. Only if they differ has a user scaled by hand.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from swarmlet.control.task_template import makes_same_containers
from swarmlet.errors import InvalidInput
from swarmlet.model import capabilities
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
    return spec.with_replicas(_allowed_replicas(policy, spec.replicas)) if policy else spec


def keep_replicas(old: ServiceSpec, new: ServiceSpec) -> ServiceSpec:
    """The new spec with the present number of replicas, if it is autoscaled or a sidecar."""
    if is_sidecar(old) and is_sidecar(new):
        return replace(new, mode=old.mode)
    policy = scaling_policy(new)
    if policy is None:
        return new
    before = scaling_policy(old)
    if before is None:  # a file that has just lost its "replicas" must not shrink the service
        return new.with_replicas(_allowed_replicas(policy, max(old.replicas, new.replicas)))
    if not old.replicas:  # asleep or stopped
        # A new version must run once, or its first client would be the one to test it.
        wakes = not policy.sleeps or not makes_same_containers(old, new)
        return new.with_replicas(policy.clamp(0) if before.sleeps and wakes else 0)
    return new.with_replicas(_allowed_replicas(policy, old.replicas))


def edited_spec(
    service: Service, requested: ServiceSpec, now: Instant
) -> tuple[ServiceSpec, ScalingStatus | None]:
    """The spec and scaling status to store after a client's update. Raises InvalidInput."""
    spec = _without_current(requested)
    policy = scaling_policy(spec)
    old_policy = scaling_policy(service.spec)
    old_replicas = service.spec.replicas
    seen = requested.labels.get(CURRENT_LABEL)
    is_from_file = seen is None
    is_untouched = seen == str(spec.replicas)

    if policy is None:
        if old_policy is not None and is_untouched:
            # Autoscaling ends. The client's number may be outdated, so the present one stays.
            replicas = old_replicas
            if not replicas and old_policy.sleeps:
                replicas = old_policy.clamp(1)  # from now on, no client could wake it
            spec = spec.with_replicas(replicas)
        return spec, None

    if is_from_file or is_untouched:
        # The number is not meant. Storing it would undo the autoscaler's work at each deployment.
        spec = keep_replicas(service.spec, spec)
        status = service.scaling if old_policy else None
        wakes = spec.replicas and not old_replicas
        if status is not None and wakes:
            status = replace(status, at=now, message=f"0 -> {spec.replicas}: for an update")
        return spec, status

    return spec, _scaled_by_hand(service, spec, policy, now)


def _scaled_by_hand(
    service: Service, spec: ServiceSpec, policy: ScalingPolicy, now: Instant
) -> ScalingStatus:
    """The scaling status that keeps the autoscaler from undoing a manual scaling.

    Raises InvalidInput.
    """
    before = service.spec.replicas
    wanted = spec.replicas
    # The autoscaler would not keep a number outside its range. It does keep 0, which is a stop.
    if wanted and _allowed_replicas(policy, wanted) != wanted:
        bound = MIN if wanted < policy.minimum else MAX
        raise InvalidInput(
            f"service {spec.name} is autoscaled, and its labels do not allow {wanted} replicas; "
            f"set {bound.name}={wanted} first"
        )
    if not before or not wanted:
        manual = 0  # starting a stopped service sets no minimum, and stopping one needs no hold
    elif wanted >= before:
        manual = 1
    else:
        manual = -1
    return ScalingStatus(
        at=now,
        message=f"{before} -> {wanted}: by hand",
        manual=manual,
        manual_at=now,
        # Without these, a sleeping service could wake on a node that lacks its data.
        data_nodes=service.scaling.data_nodes if service.scaling else (),
    )


def replaced_settings(old: ServiceSpec, stored: ServiceSpec) -> Iterator[str]:
    """Warnings if an update resumes paused autoscaling, or cuts replicas by a lower maximum."""
    before = scaling_policy(old)
    after = scaling_policy(stored)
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
    if policy is not None and not view.supports(capabilities.AUTOSCALING):
        return ["autoscaling waits until all managers run this release of swarmlet"]
    if policy is not None and not policy.sleeps and requested.replicas and not stored.replicas:
        return [f"{stored.name} was scaled to 0 by hand, and stays so until you scale it up"]
    return list(replaced_settings(old, stored)) if old else []


def _allowed_replicas(policy: ScalingPolicy, replicas: int) -> int:
    is_free = (policy.paused and policy.targets) or (policy.sleeps and not replicas)
    return replicas if is_free else policy.clamp(replicas)


def _without_current(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, labels={k: v for k, v in spec.labels.items() if k != CURRENT_LABEL})
