"""Converts model objects to the Engine API's JSON, omitting the empty fields that Docker omits."""

import base64
import datetime as dt
import functools
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.api.backend import LocalState, ManagerHealth
from swarmlet.control import lost_nodes
from swarmlet.control.autoscaling import edits as scaling_edits
from swarmlet.model import causes, defaults
from swarmlet.model.external_proxies import rollback_config
from swarmlet.model.forwarding import Attachment
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.json_types import JsonObject
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.networks import DEFAULT_SUBNET_SIZE, is_ip_address
from swarmlet.model.objects import (
    ADDRESS_PLUGIN,
    Cluster,
    Config,
    Credentials,
    Network,
    Node,
    NodeDescription,
    Secret,
    Service,
    StoreObject,
    Task,
    TaskState,
    TaskStatus,
    UpdateCause,
    UpdateStatus,
)
from swarmlet.model.specs import (
    ClusterSpec,
    EndpointSpec,
    PortConfig,
    Role,
    ServiceSpec,
    Spec,
    TaskSpec,
    UpdateConfig,
)
from swarmlet.model.validate import secrets
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.security.ca import digest, issuer_info
from swarmlet.state.events import ClusterEvent
from swarmlet.state.stopping import is_stopped, waits_for_job
from swarmlet.state.store import StoreView

#: The defaults of swarmkit's Raft, which are shown because clients print them.
_RAFT: Final = {
    "SnapshotInterval": 10_000,
    "KeepOldSnapshots": 0,
    "LogEntriesForSlowFollowers": 500,
    "ElectionTick": 10,
    "HeartbeatTick": 1,
}

#: The update settings that Swarm shows when a spec leaves them out.
_UPDATE: Final = {
    "Parallelism": 0,
    "FailureAction": "pause",
    "MaxFailureRatio": 0,
    "Order": "stop-first",
}


def rfc3339(instant: Instant) -> str:
    """Format a time like Go's RFC3339Nano: no trailing zeros, and Go's zero time for 0."""
    if not instant:
        return "0001-01-01T00:00:00Z"
    seconds, nanos = divmod(instant, SECOND)
    fraction = f".{nanos:09}".rstrip("0") if nanos else ""
    return f"{_format_seconds(seconds)}{fraction}Z"


@functools.lru_cache(maxsize=1024)  # tasks are created and started in bulk
def _format_seconds(seconds: int) -> str:
    return dt.datetime.fromtimestamp(seconds, dt.UTC).strftime("%Y-%m-%dT%H:%M:%S")


def _spec(spec: Spec) -> JsonObject:
    document: JsonObject = msgspec.to_builtins(spec)
    return document


def _go_number(value: float) -> float:
    """A whole float as an int, so that it is encoded as in Go: 0, not 0.0."""
    return int(value) if value == int(value) else value


def _common_fields(stored: StoreObject) -> JsonObject:
    return {
        "ID": stored.id,
        "Version": {"Index": stored.version},
        "CreatedAt": rfc3339(stored.created_at),
        "UpdatedAt": rfc3339(stored.updated_at),
    }


# --- TLS ----------------------------------------------------------------------------------------


@functools.lru_cache(maxsize=8)  # the root and, while it is replaced, its successor
def _tls_info(trusted: str, issuer: str) -> JsonObject:
    """The ``TLSInfo`` for a trusted root certificate and the certificate of the issuing CA."""
    document = {"TrustRoot": trusted} if trusted else {}
    try:
        subject, key = issuer_info(issuer)
    except ValueError:
        return document
    return {
        **document,
        "CertIssuerSubject": base64.b64encode(subject).decode(),
        "CertIssuerPublicKey": base64.b64encode(key).decode(),
    }


def _tls_of(description: NodeDescription, cluster: Cluster) -> JsonObject:
    """A node's ``TLSInfo``, from the credentials that it reports. A retired root is not shown.

    A node that has left is shown as up to date, or Docker's client would wait for it for ever.
    """
    credentials = description.credentials
    root = cluster.root_ca
    successor = cluster.next_ca
    if credentials is None:
        return _tls_info(root.cert, root.cert)
    if credentials == Credentials():
        return _tls_info(root.cert, (successor or root).cert)
    certified = successor and successor.cross and credentials.cross == digest(successor.cross)
    issuer = successor if successor and certified else root
    return _tls_info(root.cert if credentials.root == digest(root.cert) else "", issuer.cert)


# --- node ---------------------------------------------------------------------------------------


def node_to_json(
    node: Node, cluster: Cluster | None, health: dict[str, ManagerHealth]
) -> JsonObject:
    status = {"State": node.status.state.value}
    status |= {"Message": node.status.message} if node.status.message else {}
    if node.status.cause:
        status["Cause"] = node.status.cause.value
    status |= {"Addr": node.status.addr} if node.status.addr else {}
    document = {
        **_common_fields(node),
        "Spec": _spec(node.spec),
        "Description": _description_to_json(node.description, cluster),
        "Status": status,
    }
    if node.role is Role.MANAGER:
        document["ManagerStatus"] = _manager_status(node, health.get(node.id))
    return document


def _description_to_json(
    description: NodeDescription | None, cluster: Cluster | None
) -> JsonObject:
    if description is None:
        return {"Platform": {}, "Resources": {}, "Engine": {}, "TLSInfo": {}}
    engine: JsonObject = {"EngineVersion": description.engine_version}
    engine |= {"Labels": description.engine_labels} if description.engine_labels else {}
    plugins = (plugin for plugin in description.plugins if plugin.type != ADDRESS_PLUGIN)
    engine |= {"Plugins": [{"Type": p.type, "Name": p.name} for p in plugins]}
    return {
        "Hostname": description.hostname,
        "Platform": _spec(description.platform),
        "Resources": _spec(description.resources),
        "Engine": engine,
        "TLSInfo": _tls_of(description, cluster) if cluster else {},
    }


def _manager_status(node: Node, health: ManagerHealth | None) -> JsonObject:
    reachability = "unknown"
    if health is not None:
        reachability = "reachable" if health.reachable else "unreachable"
    leader = {"Leader": True} if health is not None and health.leader else {}
    return {**leader, "Reachability": reachability, "Addr": node.manager_addr}


# --- service ------------------------------------------------------------------------------------


def service_to_json(
    service: Service, view: StoreView, *, with_defaults: bool = False
) -> JsonObject:
    """A service in the Engine API's form. ``with_defaults`` is Docker's ``insertDefaults``."""
    document = {
        **_common_fields(service),
        "Spec": service_spec_to_json(
            scaling_edits.shown_spec(service.spec), with_defaults=with_defaults
        ),
    }
    document["Version"] = {"Index": service.written or service.version}
    if service.previous_spec is not None:
        document["PreviousSpec"] = service_spec_to_json(service.previous_spec)
    document["Endpoint"] = _endpoint_to_json(service, view)
    # At the sight of a completed update, Docker's client would not wait for the later change.
    status = service.update_status
    if status is not None and status.cause is not UpdateCause.OUTDATED:
        document["UpdateStatus"] = _update_status(status)
    if is_stopped(view, service):
        document["Stopped"] = True
        if waits_for_job(view, service):
            document["WaitsForJob"] = True
        if not service.is_paused:
            # After a change, Docker's client would wait for ever for the tasks of the spec.
            document["UpdateStatus"] = {"State": "completed", "Message": "the service is stopped"}
    if service.job_status is not None:
        document["JobStatus"] = {
            "JobIteration": _index_to_json(service.job_status.iteration),
            "LastExecution": rfc3339(service.job_status.began_at),
            **({"Stopped": True} if service.is_stopped else {}),
        }
    return document


def _index_to_json(number: int) -> JsonObject:
    return {"Index": number} if number else {}


def service_spec_to_json(spec: ServiceSpec, *, with_defaults: bool = False) -> JsonObject:
    document = _spec(spec)
    template = replace(
        spec.task_template, networks=spec.effective_networks
    )  # where the newest clients look
    document["TaskTemplate"] = {**_task_spec(template), "Runtime": "container"}
    for key in ("UpdateConfig", "RollbackConfig"):
        if key in document:
            document[key] = _UPDATE | document[key]
            document[key]["MaxFailureRatio"] = _go_number(document[key]["MaxFailureRatio"])
    document.setdefault("EndpointSpec", {}).setdefault("Mode", "vip")  # Traefik needs it
    if with_defaults:
        _fill_defaults(document, spec)
    return document


def _task_spec(spec: TaskSpec) -> JsonObject:
    document = {"ForceUpdate": 0, **_spec(spec)}
    if "RestartPolicy" in document:
        document["RestartPolicy"].setdefault("MaxAttempts", 0)
    container = document.get("ContainerSpec")
    if container is not None:
        _make_readable(container)
        _add_empty_parts(document)
        container.setdefault("Isolation", "default")
        if "Privileges" in container:  # pointers that Go shows
            empty_privileges = {"CredentialSpec": None, "SELinuxContext": None}
            container["Privileges"] = empty_privileges | container["Privileges"]
        for reference in (*container.get("Secrets", ()), *container.get("Configs", ())):
            if "File" in reference:  # which Go shows whole
                reference["File"] = {
                    "Name": "",
                    "UID": "",
                    "GID": "",
                    "Mode": 0,
                    **reference["File"],
                }
    return document


def _add_empty_parts(template: JsonObject) -> None:
    """Add the empty objects that Docker's client always sends, so that all specs look alike."""
    container = template["ContainerSpec"]
    resources = template.setdefault("Resources", {})
    if STACK_LABEL in container.get("Labels", ()):
        container.setdefault("Privileges", {})
    else:
        container.setdefault("DNSConfig", {})
        resources.setdefault("Limits", {})
        resources.setdefault("Reservations", {})


def _make_readable(container: JsonObject) -> None:
    """Drop invalid values that older versions stored: typed clients would reject the whole list."""
    dns = container.get("DNSConfig", {})
    if "Nameservers" in dns:
        dns["Nameservers"] = [server for server in dns["Nameservers"] if is_ip_address(server)]
    for mount in container.get("Mounts", ()):
        if mount.get("TmpfsOptions", {}).get("Mode", 0) > secrets.MODE_MAX:
            del mount["TmpfsOptions"]["Mode"]


def _fill_defaults(document: JsonObject, spec: ServiceSpec) -> None:
    """Fill in the defaults for the absent parts of a spec."""
    template = document["TaskTemplate"]
    container = template.setdefault("ContainerSpec", {})
    container["StopGracePeriod"] = defaults.stop_grace(spec.task_template.container)
    container.setdefault("DNSConfig", {})
    restart = defaults.restart_policy(spec.task_template)
    policy = {
        "Condition": restart.condition,
        "Delay": restart.delay,
        "MaxAttempts": restart.attempts,
    }
    template["RestartPolicy"] = policy | ({"Window": restart.window} if restart.window else {})
    if not spec.is_job:  # they may not have these
        document["UpdateConfig"] = _full_update(spec.update_config)
        document["RollbackConfig"] = _full_update(rollback_config(spec))


def without_echoed_monitor(new: ServiceSpec, old: ServiceSpec) -> ServiceSpec:
    """A spec without the ``monitor`` that a client has only read as a default, and sent back.

    docker-py does that in ``update()``, which would end a service's first-minute trials for good.
    A person who sets the monitor does not also spell out the default rollback settings.
    """
    update, rollback = new.update_config, new.rollback_config
    if update is None or rollback is None:
        return new
    if any(config and config.monitor for config in (old.update_config, old.rollback_config)):
        return new
    # A client that brings update settings of its own still sends back those of the rollback.
    if update.monitor not in {0, defaults.MONITOR} or rollback.monitor != defaults.MONITOR:
        return new
    if defaults.update_policy(rollback) != defaults.update_policy(rollback_config(old)):
        return new
    return replace(
        new, update_config=replace(update, monitor=0), rollback_config=replace(rollback, monitor=0)
    )


def _full_update(update: UpdateConfig | None) -> JsonObject:
    config = update or UpdateConfig(parallelism=1)
    delay = {"Delay": config.delay} if config.delay else {}
    return {
        "Parallelism": config.parallelism,
        **delay,
        "FailureAction": config.failure_action or "pause",
        "Monitor": config.monitor or defaults.MONITOR,
        "MaxFailureRatio": _go_number(config.max_failure_ratio),
        "Order": config.order or "stop-first",
    }


def _endpoint_to_json(service: Service, view: StoreView) -> JsonObject:
    """A service's ``Endpoint``: its requested and allocated ports, virtual IPs and routes."""
    spec = service.spec.endpoint_spec or EndpointSpec()
    if not service.attachments and spec in {EndpointSpec(), EndpointSpec(mode="vip")}:
        return {"Spec": {}}
    requested, allocated = (
        [_spec(p) for p in ports] for ports in (spec.ports, service.ports or spec.ports)
    )
    addresses = [
        {"NetworkID": a.network_id, "Addr": _with_length(a, view)}
        for a in service.attachments
        if a.address
    ]
    routes = [_route_to_json(route) for route in view.routes.of(service.id)]
    return {
        "Spec": {"Mode": spec.mode or "vip", **({"Ports": requested} if requested else {})},
        **({"Ports": allocated} if allocated else {}),
        **({"VirtualIPs": addresses} if addresses else {}),
        **({"Routes": routes} if routes else {}),
    }


def _route_to_json(route: RouteRecord) -> JsonObject:
    """An HTTP route that is in effect, an extension of Docker's API."""
    return {
        "URLs": [route.url(host) for host in route.hosts],
        "Hosts": route.hosts,
        "RedirectFrom": route.redirect_from,
        "Path": route.path,
        "Port": route.port,
        "TLS": route.tls,
    }


def _with_length(attachment: Attachment, view: StoreView) -> str:
    """``10.0.1.2/24``: an address with the length of its subnet.

    Ended tasks outlive their network, and clients reject a whole list for one address without a
    length. Such an address gets the cluster's default length.
    """
    network = view.network(attachment.network_id)
    if network is not None:
        return f"{attachment.address}/{network.subnet.rpartition('/')[2]}"
    return (
        f"{attachment.address}/{view.cluster.subnet_size if view.cluster else DEFAULT_SUBNET_SIZE}"
    )


def _update_status(status: UpdateStatus) -> JsonObject:
    document = {"State": status.state.value, "StartedAt": rfc3339(status.started_at)}
    document |= {"CompletedAt": rfc3339(status.completed_at)} if status.completed_at else {}
    document["Message"] = status.message
    if status.cause is None:  # an older release has stored only the message
        return document
    document["Cause"] = status.cause.value
    if status.cause.is_failure:
        document["Reason"] = causes.update_reason(status)
    if status.failed_task:
        document["FailedTask"] = status.failed_task
    if status.wait:
        document["WaitCause"] = status.wait.cause.value
        document["WaitsFor"] = status.wait.subject
    return document


# --- task ---------------------------------------------------------------------------------------


def task_to_json(task: Task, view: StoreView) -> JsonObject:
    return TaskSerializer(view).to_json(task)


class TaskSerializer:
    """Converts the tasks of one list to JSON, and caches the specs and networks that they share."""

    def __init__(self, view: StoreView) -> None:
        self._view = view
        self._specs: dict[tuple[str, int], JsonObject] = {}
        self._networks: dict[str, JsonObject] = {}

    def to_json(self, task: Task) -> JsonObject:
        task = lost_nodes.displayed_task(self._view, task)
        resources = [_spec(resource) for resource in task.generic_resources]
        document = {
            **_common_fields(task),
            "Labels": {},
            "Spec": self._spec(task),
            "ServiceID": task.service_id,
            **({"Slot": task.number} if task.number else {}),
            **({"NodeID": task.node_id} if task.node_id else {}),
            **({"AssignedGenericResources": resources} if resources else {}),
            "Status": _task_status(task.status, task.ports),
            "DesiredState": task.api_desired_state.api_name,
        }
        if task.job_iteration is not None:
            document["JobIteration"] = _index_to_json(task.job_iteration)
        attachments = [self._attachment_to_json(a) for a in task.attachments if a.address]
        return document | ({"NetworksAttachments": attachments} if attachments else {})

    def _spec(self, task: Task) -> JsonObject:
        key = task.service_id, task.spec_version
        if key not in self._specs:
            self._specs[key] = _task_spec(task.spec)
        return self._specs[key]

    def _attachment_to_json(self, attachment: Attachment) -> JsonObject:
        ident = attachment.network_id
        if ident not in self._networks:
            network = self._view.network(ident)
            self._networks[ident] = _swarm_network(network) if network else {"ID": ident}
        return {
            "Network": self._networks[ident],
            "Addresses": [_with_length(attachment, self._view)],
        }


def _swarm_network(network: Network) -> JsonObject:
    """The JSON of a network inside a task, which has swarmkit's field names."""
    spec = network.spec
    # The field names differ from the Engine API's, and there are fewer.
    config = {
        "Subnet": network.subnet,
        "Range": spec.addresses.ip_range,
        "Gateway": network.gateway,
    }
    set_fields = {name: value for name, value in config.items() if value}
    addresses = {"Driver": {"Name": "default"}, "Configs": [set_fields]}
    flags = {"Internal": spec.internal, "Attachable": spec.attachable, "Ingress": spec.ingress}
    options = {"Options": spec.options} if spec.options else {}
    return {
        **_common_fields(network),
        "Spec": {
            "Name": spec.name,
            "Labels": spec.labels,
            "DriverConfiguration": {"Name": "overlay", **options},
            **{name: True for name, holds in flags.items() if holds},
            **({"IPAMOptions": addresses} if spec.ipam and spec.ipam.config else {}),
            "Scope": "swarm",
        },
        "DriverState": {"Name": "overlay", "Options": spec.options},
        "IPAMOptions": addresses,
    }


def ipam_config_to_json(network: Network) -> JsonObject:
    requested = network.spec.addresses
    return {
        "Subnet": network.subnet,
        **({"IPRange": requested.ip_range} if requested.ip_range else {}),
        "Gateway": network.gateway,
        **({"AuxiliaryAddresses": a} if (a := requested.auxiliary_addresses) else {}),
    }


def _task_status(status: TaskStatus, ports: tuple[PortConfig, ...]) -> JsonObject:
    document: JsonObject = {"Timestamp": rfc3339(status.at), "State": status.state.api_name}
    document |= {"Message": status.message} if status.message else {}
    document |= {"Err": status.err} if status.err else {}
    document |= {"FailedCheck": status.failed_check} if status.failed_check else {}
    document |= {"Unready": status.unready} if status.unready else {}
    if status.cause:
        document["Cause"] = status.cause.value
    if status.container is not None:
        document["ContainerStatus"] = {
            "ContainerID": status.container.container_id,
            "PID": status.container.pid,
            "ExitCode": status.container.exit_code or 0,
        }
    bound = [_spec(p) for p in ports if p.publish_mode == "host"]
    running = status.state is TaskState.RUNNING
    return {**document, "PortStatus": {"Ports": bound} if bound and running else {}}


# --- secret, config -----------------------------------------------------------------------------


def file_to_json(obj: Secret | Config) -> JsonObject:
    """A secret or config in the Engine API's form. Only a config includes its data."""
    spec = _spec(obj.spec)
    if isinstance(obj, Config):
        spec["Data"] = base64.b64encode(obj.data).decode()
    return {**_common_fields(obj), "Spec": spec}


# --- swarm --------------------------------------------------------------------------------------


def event_to_json(event: ClusterEvent) -> JsonObject:
    """An event in the Engine API's form, with its attributes sorted as by Go's encoder."""
    return {
        "Type": event.kind,
        "Action": event.action,
        "Actor": {"ID": event.id, "Attributes": dict(sorted(event.attributes.items()))},
        "scope": "swarm",
        "time": event.at // SECOND,
        "timeNano": event.at,
    }


def cluster_spec_to_json(spec: ClusterSpec) -> JsonObject:
    """The cluster's spec in the Engine API's form, with every section present."""
    document = _spec(spec)
    return {
        "Name": spec.name or "default",
        "Labels": spec.labels,
        "Orchestration": {"TaskHistoryRetentionLimit": defaults.history_limit(spec)},
        "Raft": {**_RAFT, **document.get("Raft", {})},
        "Dispatcher": {"HeartbeatPeriod": defaults.heartbeat_period(spec)},
        "CAConfig": {**document.get("CAConfig", {}), "NodeCertExpiry": defaults.cert_expiry(spec)},
        "TaskDefaults": document.get("TaskDefaults", {}),
        "EncryptionConfig": {"AutoLockManagers": False, **document.get("EncryptionConfig", {})},
    }


def raft_warnings(spec: ClusterSpec) -> list[str]:
    """Warnings for ``/info`` about Raft settings, which have no effect in swarmlet."""
    return [
        f"WARNING: the swarm's setting Raft.{name} has no effect in swarmlet"
        for name, value in cluster_spec_to_json(spec)["Raft"].items()
        if value != _RAFT[name]
    ]


def cluster_to_json(cluster: Cluster) -> JsonObject:
    """The cluster, without its secrets (``/info``)."""
    return {
        **_common_fields(cluster),
        "Spec": cluster_spec_to_json(cluster.spec),
        "TLSInfo": _tls_info(cluster.root_ca.cert, (cluster.next_ca or cluster.root_ca).cert),
        "RootRotationInProgress": cluster.next_ca is not None,
        "DefaultAddrPool": cluster.address_pools or None,
        "SubnetSize": cluster.subnet_size,
        "DataPathPort": cluster.data_port,
        **({"Rehearsal": True} if cluster.is_rehearsal else {}),
    }


def swarm_to_json(stored: Cluster) -> JsonObject:
    """The cluster with its join tokens (``GET /swarm``)."""
    tokens = {"Worker": stored.tokens.worker, "Manager": stored.tokens.manager}
    return {**cluster_to_json(stored), "JoinTokens": tokens}


def swarm_info_to_json(local: LocalState, view: StoreView | None) -> JsonObject:
    """The ``Swarm`` section of ``/info``; ``view`` is None on a node that is no manager."""
    managers = [{"NodeID": node_id, "Addr": addr} for node_id, addr in local.managers]
    document: JsonObject = {
        "NodeID": local.node_id,
        "NodeAddr": local.node_addr,
        "LocalNodeState": local.state,
        "ControlAvailable": view is not None,
        "Error": local.error,
        "RemoteManagers": managers or None,
    }
    if view is not None:
        nodes = list(view.nodes())
        document["Nodes"] = len(nodes)
        document["Managers"] = sum(bool(n.manager_addr) for n in nodes)
        if view.cluster is not None:
            document["Cluster"] = cluster_to_json(view.cluster)
    return document


def strip_client_defaults(spec: ServiceSpec) -> ServiceSpec:
    """Normalize a spec for storage: drop the default values that clients add to every update.

    Docker's client sends back what it read, ``Isolation`` and ``Runtime`` included. Stored as a
    change, these would restart every task.
    """
    template = spec.task_template
    container = template.container
    template = replace(
        template,
        container_spec=replace(
            container, isolation="" if container.isolation == "default" else container.isolation
        ),
        runtime="" if template.runtime == "container" else template.runtime,
        placement=template.effective_placement,
    )
    return defaults.normalize_spec(replace(spec, task_template=template))


def keep_unchanged_parts(spec: ServiceSpec, stored: ServiceSpec) -> ServiceSpec:
    """Keep the stored endpoint spec and task template if the new ones have the same JSON.

    Clients send back the empty objects that the API adds. Stored as a change, they would rerun
    jobs, and make a restart a new version of its stack, which ends an atomic deployment.
    """
    new = service_spec_to_json(spec)
    old = service_spec_to_json(stored)
    if new["EndpointSpec"] == old["EndpointSpec"]:
        spec = replace(spec, endpoint_spec=stored.endpoint_spec)
    forced = spec.task_template.force_update
    if new["TaskTemplate"] == old["TaskTemplate"] | {"ForceUpdate": forced}:
        networks = spec.task_template.networks
        template = replace(stored.task_template, networks=networks, force_update=forced)
        spec = replace(spec, task_template=template)
    return spec
