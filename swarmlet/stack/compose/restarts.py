"""Gives ``restart`` and health checks the effect that they have under Compose."""

from swarmlet.model import serving
from swarmlet.model.basic_labels import RESTART_LATER
from swarmlet.model.dependencies import DependencyCondition
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.nodes import map_entries, node_at, with_key, without_keys
from swarmlet.stack.compose.settings import with_default
from swarmlet.stack.load import YamlNode


def spare_unhealthy_tasks(root: YamlNode, _rewriting: Rewriting) -> YamlNode:
    """Make readiness optional for all services, so that unhealthy tasks keep running.

    Services without ``healthcheck`` get the setting too, since their images may have a check.
    """

    def spared(_name: str, service: YamlNode) -> YamlNode:
        return with_default(service, serving.OPTIONAL, value=True)

    return map_entries(root, "services", spared)


def translate_restarts(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    services = node_at(root, "services").fields
    awaited = {name for service in services.values() for name in _awaited_by(service)}
    grouped = {name for pair in services.items() for name in _group_members(*pair)}

    def translated(name: str, service: YamlNode) -> YamlNode:
        deployed = rewriting.facts.deployed.get(name)
        # A service cannot change its mode, and the one that awaits it may be in a profile.
        is_job = deployed.is_job if deployed else name in awaited and name not in grouped
        if is_job and _may_end(service) and not node_at(service, "deploy", "mode").text:
            service = _as_job(service)
        return _with_restart_policy(service)

    return map_entries(root, "services", translated)


def _awaited_by(service: YamlNode) -> list[str]:
    """The services whose completion this one waits for."""
    entries = node_at(service, "depends_on").fields.items()
    completed = DependencyCondition.COMPLETED
    return [name for name, entry in entries if node_at(entry, "condition").text == completed]


def _group_members(name: str, service: YamlNode) -> list[str]:
    """The names of a sidecar and its main service; empty if the service is no sidecar."""
    kind, _, main = node_at(service, "network_mode").text.partition(":")
    return [name, main] if kind == "service" else []


def _may_end(service: YamlNode) -> bool:
    """Whether a service is not restarted after a success."""
    policy = node_at(service, "deploy", "restart_policy")
    if not policy.empty:
        return node_at(policy, "condition").text in ("none", "on-failure")
    return node_at(service, "restart").text not in ("always", "unless-stopped")


def _as_job(service: YamlNode) -> YamlNode:
    """Turn a service into a replicated job, which a rollback of its stack does not run again."""
    deploy = without_keys(node_at(service, "deploy"), "update_config", "rollback_config")
    return with_key(service, ["deploy"], with_key(deploy, ["mode"], "replicated-job"))


def _with_restart_policy(service: YamlNode) -> YamlNode:
    """Give a service with ``restart: "no"``, or without ``restart``, an explicit policy.

    An ordinary stack would always restart it. Other values mean the same in both.
    """
    restart = node_at(service, "restart")
    is_missing = restart.blank
    has_policy = not node_at(service, "deploy", "restart_policy").empty
    if has_policy or not (is_missing or restart.text == "no"):
        return service
    service = without_keys(service, "restart")
    service = with_key(service, ["deploy", "restart_policy", "condition"], "none")
    if is_missing and not node_at(service, "deploy", "mode").text.endswith("job"):
        # Many files have no ``restart`` for their servers either.
        service = with_default(service, RESTART_LATER, value=True)
    return service
