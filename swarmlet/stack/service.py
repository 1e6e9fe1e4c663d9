"""Converts one service of a stack, with its ``x-swarmlet``, to Docker's ``ServiceSpec``.

Values that the schema cannot check (durations, ports, constraints, …) are parsed here. Each error
is reported at its location and parsing continues, so that all errors are found at once.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from swarmlet.model import quantities
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.publish_addresses import ADDRESS
from swarmlet.model.serving import EXPOSE
from swarmlet.model.sidecars import OF
from swarmlet.stack import values
from swarmlet.stack.container import ContainerConverter
from swarmlet.stack.extensions import convert_extensions
from swarmlet.stack.labels import read_labels, warn_of_overridden_labels
from swarmlet.stack.port_addresses import address_labels, labels_before_ipv6, unique_ports
from swarmlet.stack.reader import NAMESPACE_LABEL, FieldReader, omit_empty
from swarmlet.stack.resources import NetworkConverter
from swarmlet.stack.sidecars import sidecar_labels
from swarmlet.stack.spec_parts import convert_ports, convert_restart, unknown_port_mode

# --- service ------------------------------------------------------------------------------------

#: Compose's older keys for settings of ``deploy``, which takes precedence.
_LIMITS: Final = {"cpus": "cpus", "memory": "mem_limit", "pids": "pids_limit"}
_RESERVATIONS: Final = {"memory": "mem_reservation"}
_CONDITIONS: Final = {"no": "none", "always": "any", "unless-stopped": "any"}


class ServiceConverter:
    """Converts one service of a stack file to a spec. ``reader`` reads the service's fields."""

    def __init__(
        self,
        reader: FieldReader,
        name: str,
        namespace: str,
        networks: NetworkConverter,
        container: ContainerConverter,
    ) -> None:
        self._reader = reader
        self._deploy = reader.child("deploy")
        self._name = name
        self._namespace = namespace
        self._networks = networks
        self._container = container
        #: The labels for managers without IPv6 support, if the spec's ports name an IPv6 address.
        self.labels_before_ipv6: dict[str, str] = {}

    def spec(self, *, completes: bool) -> Json:
        """The service's spec, without its invalid values.

        ``completes``: other services wait for its completion, so it is a job by default.
        """
        extra_labels = convert_extensions(self._deploy)
        written = self._exposed() | read_labels(self._deploy) | extra_labels.service
        group = sidecar_labels(self._reader, self._namespace)
        written = group | written | {name: group[name] for name in group.keys() & {OF.name}}
        ports, address = self._ports(written)
        labels = written | address
        warn_of_overridden_labels(self._deploy, labels)
        warn_of_overridden_labels(self._reader, extra_labels.container)
        image = self._reader.text("image") or ""
        template = self._template(extra_labels.container, is_sidecar=OF.name in labels)
        if completes and self._has_only_compose_restart():
            template.pop("RestartPolicy", None)
        policy = (template.get("RestartPolicy") or {}).get("Condition")
        spec: dict[str, Json] = {
            "Name": f"{self._namespace}_{self._name}",
            "Labels": labels | {IMAGE_LABEL: image, NAMESPACE_LABEL: self._namespace},
            "TaskTemplate": template,
            "Mode": self._mode(policy, completes=completes),
        }
        if ":" in address.get(ADDRESS.name, ""):
            self.labels_before_ipv6 = labels_before_ipv6(spec["Labels"], written)
        if self._reader.text("restart") == "no" and "restart_policy" not in self._deploy:
            self._warn_of_restarts(spec["Mode"])
        for key, name in (("update_config", "UpdateConfig"), ("rollback_config", "RollbackConfig")):
            if key in self._deploy:
                spec[name] = _update(self._deploy.child(key))
        endpoint = {
            "Mode": self._deploy.text("endpoint_mode"),
            "Ports": ports,
        }
        return spec | omit_empty({"EndpointSpec": omit_empty(endpoint)})

    def _template(self, labels: dict[str, str], *, is_sidecar: bool) -> Json:
        template = {
            "ContainerSpec": self._container.spec(labels),
            "Resources": self._resources(),
            "RestartPolicy": self._restart(),
            "Placement": self._placement(),
            "Networks": self._attachments(is_sidecar=is_sidecar),
            "LogDriver": self._log_driver(),
        }
        return omit_empty(template)

    def _attachments(self, *, is_sidecar: bool) -> list[Json]:
        networks = self._reader.fields.get("networks")
        is_named = bool(networks and (networks.fields or networks.items))
        if self._reader.text("network_mode") == "none":
            conflict = "network_mode: none leaves no network; remove one of them"
            if is_named:
                self._reader.refuse("networks", conflict)
            if self._reader.items("ports"):
                self._reader.refuse("ports", conflict)
            return [{"Target": "none"}]
        if is_sidecar and not is_named:
            return []
        return self._networks.attachments(self._name, self._reader)

    def _log_driver(self) -> Json:
        reader = self._reader.child("logging")
        return omit_empty({"Name": reader.text("driver"), "Options": reader.pairs("options")})

    # -- resources ---------------------------------------------------------------------------------

    def _resources(self) -> Json:
        reader = self._deploy.child("resources")
        reservations = reader.child("reservations")
        limits = self._amounts(reader.child("limits"), _LIMITS)
        resources = {
            "Limits": limits,
            "SwapBytes": self._reader.read(
                "memswap_limit", partial(_swap, limits.get("MemoryBytes"))
            ),
            "MemorySwappiness": self._reader.read("mem_swappiness", int),
            "Reservations": self._amounts(reservations, _RESERVATIONS)
            | omit_empty({"GenericResources": _generic(reservations)}),
        }
        return omit_empty(resources)

    def _setting(
        self, section: FieldReader, key: str, legacy_key: str, parse: Callable[[str], int | None]
    ) -> int | None:
        """Read a number from ``deploy``, falling back to a legacy key such as ``mem_limit``."""
        value = section.read(key, parse)
        if not section.text(key):
            return self._reader.read(legacy_key, parse)
        if self._reader.read(legacy_key, parse) not in (None, value):
            self._reader.ignore(legacy_key, f"{section.path_of(key)} counts")
        return value

    def _amounts(self, reader: FieldReader, legacy_keys: dict[str, str]) -> Json:
        def read(name: str, parse: Callable[[str], int | None]) -> int | None:
            return self._setting(reader, name, legacy_keys.get(name, ""), parse)

        return omit_empty(
            {
                "NanoCPUs": read("cpus", quantities.parse_cpus),
                "MemoryBytes": read("memory", _memory),
                "Pids": read("pids", _pids),
            }
        )

    # -- restart, placement, mode ------------------------------------------------------------------

    def _restart(self) -> Json:
        reader = self._deploy.child("restart_policy")
        if "restart_policy" not in self._deploy:
            return self._reader.read("restart", convert_restart)
        condition = reader.text("condition") or "any"
        if _CONDITIONS.get(self._reader.text("restart") or "", "on-failure") != condition:
            self._reader.ignore("restart", "deploy.restart_policy counts")
        return omit_empty(
            {
                "Condition": reader.text("condition"),
                "Delay": reader.read("delay", quantities.parse_duration),
                "MaxAttempts": reader.read("max_attempts", quantities.parse_count),
                "Window": reader.read("window", quantities.parse_duration),
            }
        )

    def _warn_of_restarts(self, mode: Json) -> None:
        if not mode.keys() & {"ReplicatedJob", "GlobalJob"}:
            self._reader.ignore(
                "restart",
                "a task that ends is started again, as in Swarm; to run it once, set "
                "deploy.mode: replicated-job or deploy.restart_policy.condition: none, or deploy "
                "with --as-compose",
            )

    def _has_only_compose_restart(self) -> bool:
        """Whether only ``restart: always`` or the like keeps this service from being a job.

        If so, warns that the key is ignored: it often comes from a YAML anchor for all services.
        """
        policy = self._reader.text("restart")
        if policy not in ("always", "unless-stopped") or {"mode", "restart_policy"} & {
            *self._deploy.fields
        }:
            return False
        message = (
            f"{policy} has no effect: others wait until it completes, so it runs once, as a job"
        )
        self._reader.warn("restart", message)
        return True

    def _placement(self) -> Json:
        reader = self._deploy.child("placement")
        preferences = [
            FieldReader(node, path, reader.findings) for node, path in reader.items("preferences")
        ]
        spread = [preference.text("spread") for preference in preferences]
        platform = self._reader.read("platform", values.platform_constraints) or []
        placement = {
            "Constraints": reader.parse_strings("constraints", values.parse_constraint) + platform,
            "Preferences": [{"Spread": {"SpreadDescriptor": label}} for label in spread if label],
            "MaxReplicas": reader.read("max_replicas_per_node", quantities.parse_count),
        }
        return omit_empty(placement)

    def _mode(self, policy: str | None, *, completes: bool) -> Json:
        reader = self._deploy
        mode = reader.text("mode")
        if completes and not mode and not policy:
            mode = "replicated-job"
        mode = mode or "replicated"
        if completes and not mode.endswith("job") and policy in (None, "", "any"):
            message = "others wait until it completes, but it is started again each time"
            self._reader.refuse("deploy" if "deploy" in self._reader else "restart", message)
        if mode.endswith("job"):
            for key in ("update_config", "rollback_config"):
                reader.refuse(key, "a job is not updated task by task, but carried out anew")
        if mode.startswith("global"):
            reader.refuse(
                "replicas", "a global service has one task on each node, not a number of replicas"
            )
            self._reader.ignore("scale", "a global service has one task on each node")
            return {"GlobalJob" if mode.endswith("job") else "Global": {}}
        number = self._setting(reader, "replicas", "scale", quantities.parse_count)
        number = 1 if number is None else number
        if mode.endswith("job"):
            return {"ReplicatedJob": {"MaxConcurrent": number, "TotalCompletions": number}}
        return {"Replicated": {"Replicas": number}}

    # -- ports -------------------------------------------------------------------------------------

    def _exposed(self) -> dict[str, str]:
        """The label for the TCP ports of ``expose``. Invalid ports cause only a warning."""
        ports = [node.text for node, _ in self._reader.items("expose")]
        labels = {EXPOSE.name: ",".join(p for p in ports if not p.endswith(("/udp", "/sctp")))}
        if labels[EXPOSE.name] and (problem := EXPOSE.problem(labels)):
            self._reader.ignore("expose", problem)
        return labels if EXPOSE.read(labels) else {}

    def _ports(self, written: dict[str, str]) -> tuple[list[Json], dict[str, str]]:
        """Convert ``ports:`` to port specs, and to the labels that hold their host addresses."""
        for node, path in self._reader.items("ports"):
            if warning := unknown_port_mode(node):
                message = (
                    f"{warning} is no mode: it is published on every node (ingress), as in Docker"
                )
                self._reader.findings.warn(node.fields["mode"].mark, f"{path}.mode", message)
        bindings = [
            port for ports in self._reader.parse_items("ports", convert_ports) for port in ports
        ]
        try:
            labels, warning = address_labels(bindings, written.get(ADDRESS.name, ""))
        except ValueError as exc:
            self._reader.refuse("ports", str(exc))
            return [], {}
        if warning:
            self._reader.warn("ports", warning)
        return unique_ports(bindings), labels


def _memory(text: str) -> int | None:
    """Parse a memory limit into bytes; None for -1, which is no limit."""
    return None if text == "-1" else quantities.parse_size(text)


def _swap(memory: int | None, text: str) -> int | None:
    """The swap of a service. ``memswap_limit`` counts memory and swap together; 0 is unset."""
    total = _memory(text)
    if total is None:
        return -1 if memory else None
    if total == 0:
        return None
    if not memory or total < memory:
        raise ValueError("this limits memory and swap together; set a mem_limit that is not larger")
    return total - memory


def _pids(text: str) -> int | None:
    """A number of processes; None for -1, which is no limit."""
    return None if text == "-1" else quantities.parse_count(text)


def _update(reader: FieldReader) -> Json:
    """Convert ``update_config`` or ``rollback_config``; parallelism defaults to 1, as in Docker."""
    config = {
        "Parallelism": reader.read("parallelism", quantities.parse_count),
        "Delay": reader.read("delay", quantities.parse_duration),
        "Monitor": reader.read("monitor", quantities.parse_duration),
        "MaxFailureRatio": reader.read("max_failure_ratio", quantities.parse_ratio),
        "FailureAction": reader.text("failure_action"),
        "Order": reader.text("order"),
    }
    return {"Parallelism": 1} | omit_empty(config)


def _generic(reservations: FieldReader) -> list[Json]:
    resources = []
    for node, path in reservations.items("generic_resources"):
        reader = FieldReader(node, path, reservations.findings).child("discrete_resource_spec")
        if kind := reader.text("kind"):
            resources.append(reader.read("value", partial(values.generic_resource, kind)))
    return [resource for resource in resources if resource]
