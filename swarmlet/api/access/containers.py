"""Filters what an engine reports about containers for viewers and deployers."""

import msgspec

from swarmlet.api.access import view as scoped_view
from swarmlet.api.handler import ApiCall, manager_view
from swarmlet.engine.core.convert import SERVICE_LABEL, TASK_LABEL, task_id_of
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.json_types import Json


def shows_container(call: ApiCall, summary: Json) -> bool:
    """Whether a viewer or deployer sees an entry of the engine's list of containers.

    A caller limited to stacks is checked by container ID, since an image can set any label.
    """
    if call.caller.sees_all_stacks:
        return bool(task_id_of(summary))
    view = manager_view(call)
    return view is not None and view.task_by_container(summary["Id"]) is not None


def without_values(call: ApiCall, details: Json) -> Json:
    """An inspected container; for a viewer, without the values of variables and driver options."""
    if call.caller.role is not ClientRole.VIEWER:
        return details
    owner, config, host = details["Id"], details["Config"], details.get("HostConfig") or {}
    config["Env"] = scoped_view.HIDER.variables(owner, config.get("Env") or ())
    config.pop("CreateCommand", None)  # Podman's command line, with its variables
    log_config = host.get("LogConfig") or {}
    log_config["Config"] = scoped_view.HIDER.options(owner, log_config.get("Config") or {})
    for mount in host.get("Mounts") or ():
        driver = (mount.get("VolumeOptions") or {}).get("DriverConfig") or {}
        driver["Options"] = scoped_view.HIDER.options(owner, driver.get("Options") or {})
    return details


def visible_event(call: ApiCall, line: bytes) -> bytes | None:
    """An engine's event for a viewer or deployer; None unless it is about a visible task."""
    event = msgspec.json.decode(line)
    labels = (event.get("Actor") or {}).get("Attributes") or {}
    if event.get("Type") != "container" or TASK_LABEL not in labels:
        return None
    if not call.caller.sees_all_stacks:
        view = manager_view(call)
        service = view and call.unfiltered.view().service(labels.get(SERVICE_LABEL, ""))
        if not call.caller.sees(service.spec.labels if service else labels):
            return None
    if call.caller.role is not ClientRole.VIEWER or not event["Action"].startswith("exec_"):
        return line
    for key in event.keys() & {"Action", "status"}:  # the command line follows the colon
        event[key] = event[key].partition(":")[0]
    return msgspec.json.encode(event)
