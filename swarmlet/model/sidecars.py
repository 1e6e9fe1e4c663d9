"""The labels that make a service a sidecar, and what a sidecar cannot have (docs/sidecars.md)."""

import re
from collections.abc import Iterator, Mapping
from typing import Final

from swarmlet.model.labels import Label, LabelGroup, never, one_of
from swarmlet.model.naming import SIDECAR_LABEL, STACK_LABEL
from swarmlet.model.quantities import quote_input
from swarmlet.model.releases import STEPS
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import POLICY, is_local_volume, is_opted_out

STARTED: Final = "started"
HEALTHY: Final = "healthy"
COMPANION: Final = "companion"

#: The prefixes of labels that concern a whole group, and so belong on its main service.
_GROUP_LABELS: Final = {
    ("swarmlet.policy.from", "swarmlet.policy.to", "swarmlet.policy.mode"): "shares the policy",
    ("swarmlet.http.", "swarmlet.publish.", "swarmlet.lb."): "is reached at the addresses",
    ("swarmlet.scale.",): "follows the replicas",
    ("swarmlet.placement.",): "follows the placement",
    ("swarmlet.update.",): "takes part in the releases",
    ("swarmlet.schedule", "swarm.cronjob."): "follows the schedule",
}


def _parse_name(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", text):
        raise ValueError(f"the name of one service is wanted, not {quote_input(text)}")
    return text


OF: Final = Label(
    SIDECAR_LABEL,
    _parse_name,
    "--sidecar-of",
    "SERVICE",
    "Run one task beside each task of this service, in its network namespace.",
    strict=True,
    since="0.3",
)
START: Final = Label(
    "swarmlet.sidecar.start",
    one_of(STARTED, HEALTHY),
    "--sidecar-start",
    "started|healthy",
    "Start a sidecar as soon as its main task has started, or only when that is healthy.",
    strict=True,
    since="0.3",
)
KIND: Final = Label(
    "swarmlet.sidecar.kind",
    one_of("behind-gateway", COMPANION),
    "--sidecar-kind",
    "behind-gateway|companion",
    "behind-gateway (default) stops the sidecar before its main task, such as a VPN; companion "
    "stops it afterwards.",
    strict=True,
    since="0.4",
    needs_upgrade=never,
)


def is_companion(labels: Mapping[str, str]) -> bool:
    """Whether a sidecar is a companion: one that stops only after its main task has ended."""
    return KIND.read(labels) == COMPANION


def is_sidecar(spec: "ServiceSpec") -> bool:
    """Whether a service's tasks run only in the network namespaces of another service's tasks."""
    return OF.name in spec.labels


def main_name(spec: "ServiceSpec") -> str:
    """The full name of a sidecar's main service; "" for other services."""
    return main_name_in(spec.labels)


def main_name_in(labels: Mapping[str, str]) -> str:
    """The full name of the main service in these labels. In a stack, it has the stack's prefix."""
    name, stack = labels.get(OF.name, ""), labels.get(STACK_LABEL)
    return f"{stack}_{name}" if name and stack and not name.startswith(f"{stack}_") else name


def change_warning(name: str, old: Mapping[str, str], new: Mapping[str, str]) -> str:
    """What changes for a running service whose labels name another main service; else ""."""
    before, after = main_name_in(old), main_name_in(new)
    if before == after:
        return ""
    if not after:
        return (
            f"service {name}: it is no longer a sidecar of {before}: all its tasks stop at "
            f"once, and the new ones do not send their traffic through {before}"
        )
    return (
        f"service {name}: it becomes a sidecar of {after}: all its tasks stop at once, and one "
        f"starts in the network namespace of each task of {after}; from then on, clients reach "
        f"it only by the name and the ports of {after}"
    )


def field_problems(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    """The fields that a sidecar cannot have, as (path in the API, reason)."""
    if not is_sidecar(spec):
        return
    main, container = spec.labels[OF.name], spec.task_template.container
    dns, path = container.dns_config, "TaskTemplate.ContainerSpec"
    for value, field, shared in (
        (spec.effective_networks, "TaskTemplate.Networks", "networks"),
        (spec.ports, "EndpointSpec.Ports", "ports"),
        (container.hostname, f"{path}.Hostname", "host name"),
        (container.hosts, f"{path}.Hosts", "extra hosts"),
        (dns and dns.nameservers, f"{path}.DNSConfig.Nameservers", "name servers"),
        (dns and dns.search, f"{path}.DNSConfig.Search", "search domains"),
        (dns and dns.options, f"{path}.DNSConfig.Options", "resolver options"),
    ):
        if value:
            yield field, f"a sidecar shares the {shared} of its main task; set this on {main}"


def release_problem(main: "ServiceSpec", sidecar: "ServiceSpec") -> str:
    """Why a sidecar rules out releases in steps of its main service; "" if it does not."""
    mounts = sidecar.task_template.container.mounts
    written = [mount.source for mount in mounts if is_local_volume(mount) and not mount.read_only]
    if not written or STEPS.name not in main.labels or is_opted_out(sidecar.labels):
        return ""
    return (
        f"in a release of {main.name} ({STEPS.name}), two tasks of {sidecar.name} would write "
        f"volume {written[0]}; if that does no harm, set {POLICY.name}=none on {sidecar.name}"
    )


def _problems(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    if not is_sidecar(spec):
        yield from ((x.name, f"needs {OF.name}") for x in (START, KIND) if x.name in spec.labels)
        return
    main = spec.labels[OF.name]
    if main_name(spec) == spec.name:
        yield OF.name, "a service cannot be its own sidecar"
    if spec.is_job:
        yield OF.name, f"a job cannot be a sidecar, which runs as long as the task of {main}"
    for name in spec.labels:
        for prefixes, reason in _GROUP_LABELS.items():
            if name.startswith(prefixes):
                yield name, f"a sidecar {reason} of its main service; set this label on {main}"


def _warnings(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    if not is_sidecar(spec):
        return
    main, placement = spec.labels[OF.name], spec.task_template.effective_placement
    if spec.update_config and spec.update_config.order == "start-first":
        yield OF.name, "a sidecar is updated stop-first: two versions would need the same ports"
    if placement.preferences or placement.max_replicas:
        yield OF.name, f"placement preferences and replicas per node count only on {main}"
    if spec.labels.get("traefik.enable", "").lower() == "true":
        yield OF.name, f"Traefik finds no address of a sidecar; set its labels on {main}"


GROUP: Final = LabelGroup((OF, START, KIND), _problems, _warnings)
