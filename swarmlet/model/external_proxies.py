"""Services behind a reverse proxy that polls the API for tasks (docs/operating.md).

Such a proxy sends requests to a task until its next poll. So a task can keep running for a while
after the API stops listing it: the shutdown delay. Traefik's labels enable the delay.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from swarmlet.model import autoscaling, releases
from swarmlet.model.basic_labels import STICKY, WEIGHT
from swarmlet.model.defaults import update_policy
from swarmlet.model.labels import Label, LabelGroup
from swarmlet.model.quantities import NANOS, format_duration, parse_bool, parse_duration
from swarmlet.model.specs import ServiceSpec, UpdateConfig

#: Traefik polls every 15 s, and may delay a change for 2 s more.
TRAEFIK_DELAY: Final = 20 * NANOS
#: A successor that waits for the delay must stay well within the progress timeout of its update.
MAX_DELAY: Final = 5 * 60 * NANOS

#: The present prefix of the settings of Traefik's Swarm provider, and the older one.
_SWARM: Final = "traefik.swarm."
_DOCKER: Final = "traefik.docker."


def _parse_delay(text: str) -> int:
    delay = parse_duration(text)
    if not 0 <= delay <= MAX_DELAY:
        raise ValueError(f"must be between 0s and {format_duration(MAX_DELAY)}")
    return delay


SHUTDOWN_DELAY: Final = Label(
    "swarmlet.lb.shutdown-delay",
    _parse_delay,
    "--shutdown-delay",
    "TIME",
    "How long a task keeps running after it is taken off the task lists that proxies poll (20s "
    "behind Traefik).",
    since="0.3",
)


class TraefikLabels(NamedTuple):
    """The labels of a service that Traefik routes to.

    Traefik ignores the case of their names, so ``names`` maps each lower-case name to its spelling.
    ``lbswarm`` is the label that makes it use the virtual address, whether it is set or not.
    """

    names: dict[str, str]
    lbswarm: str
    uses_vip: bool

    def find(self, prefix: str = "", part: str = "") -> str:
        """The first label that starts with ``prefix`` and contains ``part``; "" for none."""
        matches = (
            name for key, name in self.names.items() if key.startswith(prefix) and part in key
        )
        return next(matches, "")


def traefik_labels(labels: Mapping[str, str]) -> TraefikLabels | None:
    """A service's Traefik labels; None without any, or if ``traefik.enable`` is false."""
    names = {name.lower(): name for name in labels if name[:8].lower() == "traefik."}
    if not names or not _is_true(labels.get(names.get("traefik.enable", ""), "true")):
        return None
    prefixes = {prefix for prefix in (_SWARM, _DOCKER) for key in names if key.startswith(prefix)}
    key = f"{_DOCKER if prefixes == {_DOCKER} else _SWARM}lbswarm"
    lbswarm = names.get(key, key)
    return TraefikLabels(names, lbswarm, _is_true(labels.get(lbswarm, "false")))


def _is_true(text: str) -> bool:
    try:
        return parse_bool(text)
    except ValueError:
        return False


def shutdown_delay(spec: ServiceSpec) -> int:
    """Nanoseconds that a task keeps running after the API stops listing it, if others serve."""
    return 0 if spec.is_job else labelled_delay(spec.labels)


def labelled_delay(labels: Mapping[str, str]) -> int:
    """The shutdown delay that a service's labels ask for, in nanoseconds."""
    traefik = traefik_labels(labels)
    return SHUTDOWN_DELAY.get(labels, TRAEFIK_DELAY if traefik and not traefik.uses_vip else 0)


def is_behind_proxy(spec: ServiceSpec) -> bool:
    """Whether a service's labels show that a reverse proxy routes to it."""
    return traefik_labels(spec.labels) is not None or shutdown_delay(spec) > 0


# --- warnings -----------------------------------------------------------------------------------


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if spec.is_job:
        if SHUTDOWN_DELAY.name in spec.labels:
            yield SHUTDOWN_DELAY.name, "has no effect: the tasks of a job stop without a delay"
        return
    traefik = traefik_labels(spec.labels)
    if traefik is None:
        return
    if (older := traefik.find(_DOCKER)) and traefik.find(_SWARM):
        yield (
            older,
            (
                f"Traefik ignores a service that has both {_DOCKER}* and {_SWARM}* labels; "
                f"write all of them as {_SWARM}*"
            ),
        )
    yield from (_vip_warnings if traefik.uses_vip else _task_address_warnings)(spec, traefik)
    if _rollback_stops_all(spec):
        yield (
            traefik.find("traefik.enable") or traefik.find(),
            (
                "updates are start-first, but a rollback stops all tasks first, and Traefik has "
                "none to send requests to; set the order of rollbacks to start-first too"
            ),
        )


def _task_address_warnings(spec: ServiceSpec, traefik: TraefikLabels) -> Iterator[tuple[str, str]]:
    """Warn of load balancer features that have no effect because Traefik picks tasks itself."""
    remedy = f"set the label {traefik.lbswarm}=true"
    if spec.is_dnsrr:
        remedy += " and endpoint mode vip"
    bypass = "Traefik sends requests to the tasks directly"
    if autoscaling.MIN.read(spec.labels) == 0:
        yield (
            autoscaling.MIN.name,
            f"Traefik answers 404 while the service sleeps, and does not wake it; {remedy}",
        )
    if releases.STEPS.name in spec.labels:
        yield (
            releases.STEPS.name,
            f"{bypass}, so a new task gets as many as an old one in every step; {remedy}",
        )
    if WEIGHT.name in spec.task_template.container.labels:
        yield WEIGHT.name, f"{bypass}, whatever their weights; {remedy}"
    if STICKY.name in spec.labels and not traefik.find(part=_STICKY):
        yield STICKY.name, f"{bypass}, so its clients do not stick; set the label {_COOKIE}"


_STICKY: Final = ".loadbalancer.sticky"
_COOKIE: Final = f"traefik.http.services.NAME{_STICKY}.cookie=true"


def _vip_warnings(spec: ServiceSpec, traefik: TraefikLabels) -> Iterator[tuple[str, str]]:
    """Warn of settings that fail when Traefik sends all requests to the virtual address."""
    remedy = f"remove the label {traefik.lbswarm}"
    if spec.is_dnsrr:
        yield (
            traefik.lbswarm,
            (
                "endpoint mode dnsrr has no virtual address, so Traefik answers 404; "
                f"use mode vip, or {remedy}"
            ),
        )
    if STICKY.name in spec.labels:
        yield (
            STICKY.name,
            (
                "all requests come from Traefik's address, so one task gets them all; "
                f"{remedy}, and set {_COOKIE}"
            ),
        )
    if cookie := traefik.find(part=_STICKY):
        yield cookie, f"Traefik knows only the virtual address, so clients do not stick; {remedy}"


def _rollback_stops_all(spec: ServiceSpec) -> bool:
    """Whether a rollback would stop all tasks first, although updates are start-first."""
    update, rollback = spec.update_config, spec.rollback_config
    if (
        not update
        or not rollback
        or update.order != "start-first"
        or rollback.order == update.order
    ):
        return False
    return not rollback.parallelism or (
        not spec.is_global and 0 < spec.replicas <= rollback.parallelism
    )


GROUP: Final = LabelGroup((SHUTDOWN_DELAY,), warnings=_warnings, applies=is_behind_proxy)


def rollback_config(spec: ServiceSpec) -> UpdateConfig | None:
    """A service's rollback settings. Behind a proxy, the default inherits start-first."""
    inherits = spec.rollback_config is None and update_policy(spec.update_config).start_first
    if inherits and is_behind_proxy(spec):
        return UpdateConfig(parallelism=1, order="start-first")
    return spec.rollback_config
