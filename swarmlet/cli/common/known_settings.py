"""Refuses settings that a manager of an older release would store, and not act on."""

from collections.abc import Iterable, Iterator, Mapping

from swarmlet.cli.app import App
from swarmlet.cli.common.older_managers import format_of_manager, has_older_manager, manager_lacks
from swarmlet.client.system import get_swarm
from swarmlet.client.typed import decode
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model import capabilities, newer_settings
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.https.settings import TRUSTED_HEADERS, TRUSTED_PROXIES
from swarmlet.model.json_types import Json
from swarmlet.model.naming import SIDECAR_LABEL, STACK_LABEL
from swarmlet.model.newer_settings import NewerSetting
from swarmlet.model.publish_addresses import names_single_ports
from swarmlet.model.secret_files import UNPACK
from swarmlet.model.since import FORMATS, Introduced, knows
from swarmlet.model.specs import ServiceSpec


def _refusal(effect: str, *, upgrade: str = "nodes") -> FailedPrecondition:
    return FailedPrecondition(
        f"the manager runs an older release of swarmlet, which {effect}",
        advice=f"upgrade swarmlet on all {upgrade}, then try again",
    )


def require_known(app: App, settings: Iterable[NewerSetting]) -> None:
    """Raise FailedPrecondition if the manager is so old that it would ignore a setting.

    No request is sent if there are no settings.
    """
    wanted = list(settings)
    if not wanted:
        return
    level = format_of_manager(app)
    for setting in wanted:
        if not knows(level, setting):
            raise _refusal(f"would ignore {setting.name}")


def require_known_after(app: App, answered: Introduced, specs: Iterable[ServiceSpec]) -> None:
    """Refuse labels that the manager would ignore, given that it has ``answered`` a route.

    Only labels that are newer than this route need a check.
    """
    proven = FORMATS[answered.since]
    settings = (setting for spec in specs for setting in newer_settings.of_service(spec))
    require_known(app, (setting for setting in settings if not knows(proven, setting)))


def _require_unpacking(app: App, container: Json) -> None:
    references = (*(container.get("Secrets") or ()), *(container.get("Configs") or ()))
    files = (reference.get("File") or {} for reference in references)
    paths = [file.get("Name") for file in files if file.get("Mode", 0) & UNPACK]
    if paths and manager_lacks(app, capabilities.UNPACKED_FILES):
        raise _refusal(f"would not unpack {paths[0]}")


def require_idle_creation(app: App, service: str) -> None:
    """Raise FailedPrecondition if the manager would start a service that is created as stopped."""
    if manager_lacks(app, capabilities.IDLE_CREATION):
        raise _refusal(f"would start {service}", upgrade="managers")


def require_support(app: App, spec: Json, old_labels: Mapping[str, str]) -> None:
    """Raise FailedPrecondition for a setting that an older manager would store, and ignore."""
    labels = spec.get("Labels") or {}
    _require_unpacking(app, spec.get("TaskTemplate", {}).get("ContainerSpec") or {})
    if names_single_ports(labels) and manager_lacks(app, capabilities.ADDRESSES_OF_SINGLE_PORTS):
        raise FailedPrecondition(
            f"the ports of {spec.get('Name') or 'the service'} have different addresses, which the "
            "manager's older release of swarmlet cannot keep apart",
            advice="upgrade swarmlet on all managers, or give all ports the same address",
        )
    # Deployments give this label to many services. Each of their updates would cost a request.
    accepted = old_labels.keys() & {DEPENDS_ON.name}
    settings = newer_settings.of_service(decode(spec, ServiceSpec))
    require_known(app, (setting for setting in settings if setting.name not in accepted))
    is_new = SIDECAR_LABEL in labels and SIDECAR_LABEL not in old_labels
    if is_new and has_older_manager(app, labels.get(STACK_LABEL) or labels[SIDECAR_LABEL]):
        raise FailedPrecondition(
            f"a manager runs an older release of swarmlet, which would run "
            f"{spec.get('Name') or 'the service'} outside the network namespace of "
            f"{labels[SIDECAR_LABEL]}",
            advice="upgrade swarmlet on all nodes, then try again",
        )


def removed_headers_note(app: App) -> Iterator[str]:
    """A note on how to keep the headers that 0.4 passed on from trusted proxies.

    It is shown until the cluster has a setting for them.
    """
    try:
        labels = get_swarm(app.client).spec.labels
    except SwarmletError:
        return  # a worker cannot tell, and a note must not fail its command
    if TRUSTED_PROXIES.read(labels) and TRUSTED_HEADERS.name not in labels:
        yield (
            "only the client's address and scheme are taken from trusted proxies; if yours set "
            "further X-Forwarded-… headers that tasks need, run swarmlet update "
            f"{TRUSTED_HEADERS.flag} X-Forwarded-Host,… (or none, to end this note)"
        )
