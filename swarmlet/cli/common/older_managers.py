"""Detects managers of older releases, which store labels that they do not act on."""

from collections.abc import Iterator, Mapping, Sequence

from swarmlet.cli.app import App
from swarmlet.client.api import RemoteError, is_unknown_route, quote_segment
from swarmlet.client.typed import decode
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.hooks import hook_labels
from swarmlet.model.https.routes import is_option
from swarmlet.model.https.settings import TRUSTED_HEADERS, TRUSTED_PROXIES
from swarmlet.model.json_types import Json
from swarmlet.model.naming import SIDECAR_LABEL, STACK_LABEL
from swarmlet.model.publish_addresses import names_single_ports
from swarmlet.model.runtimes import RUNTIME
from swarmlet.model.secret_files import UNPACK
from swarmlet.model.service_labels import set_since_0_5
from swarmlet.model.specs import ServiceSpec


def has_older_manager(app: App, stack: str) -> bool:
    """Whether a manager runs swarmlet 0.2 or older, detected by its lack of stack histories."""
    try:
        app.client.get(f"/swarmlet/stacks/{quote_segment(stack)}/deployments")
    except RemoteError as error:
        if error.status not in {404, 501}:
            raise
        return error.status == 501 or is_unknown_route(error)
    return False


def is_before_0_4(app: App) -> bool:
    """Whether the manager that answers runs swarmlet 0.3 or older."""
    return _version(app).startswith(("0.1.", "0.2.", "0.3."))


def is_before_0_5(app: App) -> bool:
    """Whether the manager that answers runs swarmlet 0.4 or older."""
    return _version(app).startswith(("0.1.", "0.2.", "0.3.", "0.4."))


def is_before_0_6(app: App) -> bool:
    """Whether the manager that answers runs swarmlet 0.5 or older."""
    return _version(app).startswith(("0.1.", "0.2.", "0.3.", "0.4.", "0.5."))


def _version(app: App) -> str:
    parts = app.client.get("/version").get("Components") or ()
    return next((part["Version"] for part in parts if part["Name"] == "swarmlet"), "")


def require_0_4(app: App, settings: Sequence[str]) -> None:
    """Raise FailedPrecondition if there are ``settings``, and the manager runs 0.3 or older."""
    if settings and is_before_0_4(app):
        raise FailedPrecondition(
            f"the manager runs an older release of swarmlet, which would ignore {settings[0]}",
            advice="upgrade swarmlet on all managers, then try again",
        )


def _require_unpacking(app: App, container: Json) -> None:
    references = (*(container.get("Secrets") or ()), *(container.get("Configs") or ()))
    files = (reference.get("File") or {} for reference in references)
    paths = [file.get("Name") for file in files if file.get("Mode", 0) & UNPACK]
    if paths and is_before_0_5(app):
        raise FailedPrecondition(
            f"the manager runs an older release of swarmlet, which would not unpack {paths[0]}",
            advice="upgrade swarmlet on all nodes, then try again",
        )


def require_idle_creation(app: App, service: str) -> None:
    """Raise FailedPrecondition if the manager would start a service that is created as stopped."""
    if is_before_0_5(app):
        raise FailedPrecondition(
            f"the manager runs an older release of swarmlet, which would start {service}",
            advice="upgrade swarmlet on all managers, then try again",
        )


def require_0_5(app: App, names: Sequence[str]) -> None:
    """Raise FailedPrecondition if the manager would ignore these settings of 0.5."""
    if names and is_before_0_5(app):
        raise FailedPrecondition(
            f"the manager runs an older release of swarmlet, which would ignore {names[0]}",
            advice="upgrade swarmlet on all nodes, then try again",
        )


def require_support(app: App, spec: Json, old_labels: Mapping[str, str]) -> None:
    """Raise FailedPrecondition for a setting that an older manager would store, and ignore."""
    labels = spec.get("Labels") or {}
    require_0_4(app, [name for name, text in labels.items() if is_option(name, text)])
    container = spec.get("TaskTemplate", {}).get("ContainerSpec") or {}
    require_0_4(app, [name for name in container.get("Labels") or () if name == RUNTIME.name])
    _require_unpacking(app, container)
    if names_single_ports(labels) and is_before_0_5(app):
        raise FailedPrecondition(
            f"the ports of {spec.get('Name') or 'the service'} have different addresses, which the "
            "manager's older release of swarmlet cannot keep apart",
            advice="upgrade swarmlet on all managers, or give all ports the same address",
        )
    decoded = decode(spec, ServiceSpec)
    require_0_5(app, set_since_0_5(decoded))
    if (hooks := hook_labels(decoded.task_template)) and is_before_0_6(app):
        raise FailedPrecondition(
            f"the manager runs an older release of swarmlet, which would ignore {hooks[0]}",
            advice="upgrade swarmlet on all nodes, then try again",
        )
    is_new = SIDECAR_LABEL in labels and SIDECAR_LABEL not in old_labels
    if is_new and has_older_manager(app, labels.get(STACK_LABEL) or labels[SIDECAR_LABEL]):
        raise FailedPrecondition(
            f"a manager runs an older release of swarmlet, which would run "
            f"{spec.get('Name') or 'the service'} outside the network namespace of "
            f"{labels[SIDECAR_LABEL]}",
            advice="upgrade swarmlet on all nodes, then try again",
        )


def removed_headers_note(app: App) -> Iterator[str]:
    """Say how to keep the headers of trusted proxies that 0.4 passed on, until one chooses."""
    try:
        labels = app.client.get("/swarm")["Spec"].get("Labels") or {}
    except SwarmletError:
        return  # a worker cannot tell, and a note must not fail its command
    if TRUSTED_PROXIES.read(labels) and TRUSTED_HEADERS.name not in labels:
        yield (
            "only the client's address and scheme are taken from trusted proxies; if yours set "
            "further X-Forwarded-… headers that tasks need, run swarmlet update "
            f"{TRUSTED_HEADERS.flag} X-Forwarded-Host,… (or none, to end this note)"
        )
