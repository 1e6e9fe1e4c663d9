"""Builds the objects of Docker's API (:mod:`swarmlet.model.api.docker`) from the stored ones."""

import base64
import datetime as dt
import functools
from typing import Final, TypedDict

import msgspec
from msgspec.structs import replace

from swarmlet.api.backend import LocalState, ManagerHealth
from swarmlet.control import lost_nodes
from swarmlet.control.autoscaling import edits as scaling_edits
from swarmlet.model import causes, defaults
from swarmlet.model.api.docker.base import JobIteration, ObjectVersion, TlsInfo
from swarmlet.model.api.docker.events import Actor, ApiEvent
from swarmlet.model.api.docker.files import ApiFile, ApiFileSpec
from swarmlet.model.api.docker.nodes import (
    NO_MANAGER,
    ApiDescription,
    ApiEngine,
    ApiManagerStatus,
    ApiNode,
    ApiNodeSpec,
    ApiNodeStatus,
    ApiPlugin,
)
from swarmlet.model.api.docker.services import (
    NO_UPDATE,
    ApiEndpoint,
    ApiJobStatus,
    ApiRoute,
    ApiUpdateStatus,
    ServiceObject,
    VirtualIp,
)
from swarmlet.model.api.docker.system import ApiJoinTokens, RemoteManager, SwarmObject, SwarmSection
from swarmlet.model.api.docker.tasks import (
    NO_CONTAINER,
    AddressRange,
    ApiAttachment,
    ApiContainerStatus,
    ApiTaskStatus,
    DriverState,
    IpamOptions,
    PortStatus,
    TaskNetwork,
    TaskNetworkSpec,
    TaskObject,
)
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
    ContainerStatus,
    Credentials,
    Network,
    Node,
    NodeDescription,
    Plugin,
    Secret,
    Service,
    StoreObject,
    Task,
    TaskState,
    TaskStatus,
    UpdateCause,
)
from swarmlet.model.specs import (
    ClusterSpec,
    Driver,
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


class _CommonFields(TypedDict):
    id: str
    version: ObjectVersion
    created_at: str
    updated_at: str


def _common_fields(stored: StoreObject, version: int = 0) -> _CommonFields:
    return {
        "id": stored.id,
        "version": ObjectVersion(version or stored.version),
        "created_at": rfc3339(stored.created_at),
        "updated_at": rfc3339(stored.updated_at),
    }


# --- TLS ----------------------------------------------------------------------------------------


@functools.lru_cache(maxsize=8)  # the root and, while it is replaced, its successor
def _tls_info(trusted: str, issuer: str) -> TlsInfo:
    """The ``TLSInfo`` for a trusted root certificate and the certificate of the issuing CA."""
    try:
        subject, key = issuer_info(issuer)
    except ValueError:
        return TlsInfo(trust_root=trusted)
    return TlsInfo(
        trust_root=trusted,
        cert_issuer_subject=base64.b64encode(subject).decode(),
        cert_issuer_public_key=base64.b64encode(key).decode(),
    )


def _tls_of(description: NodeDescription, cluster: Cluster) -> TlsInfo:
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


def api_node(node: Node, cluster: Cluster | None, health: dict[str, ManagerHealth]) -> ApiNode:
    spec, status = node.spec, node.status
    return ApiNode(
        **_common_fields(node),
        spec=ApiNodeSpec(
            name=spec.name,
            labels=spec.labels,
            role=spec.role.value,
            availability=spec.availability.value,
        ),
        description=_description(node.description, cluster),
        status=ApiNodeStatus(
            state=status.state.value,
            message=status.message,
            cause=status.cause.value if status.cause else "",
            addr=status.addr,
        ),
        manager_status=_manager_status(node, health.get(node.id)),
    )


def _description(description: NodeDescription | None, cluster: Cluster | None) -> ApiDescription:
    if description is None:
        return ApiDescription()
    return ApiDescription(
        hostname=description.hostname,
        platform=description.platform,
        resources=description.resources,
        engine=ApiEngine(
            engine_version=description.engine_version,
            labels=description.engine_labels,
            plugins=_plugins(description.plugins),
        ),
        tls_info=_tls_of(description, cluster) if cluster else TlsInfo(),
    )


@functools.lru_cache(maxsize=16)  # most nodes have the same
def _plugins(plugins: tuple[Plugin, ...]) -> tuple[ApiPlugin, ...]:
    shown = (plugin for plugin in plugins if plugin.type != ADDRESS_PLUGIN)
    return tuple(ApiPlugin(type=plugin.type, name=plugin.name) for plugin in shown)


def _manager_status(node: Node, health: ManagerHealth | None) -> ApiManagerStatus:
    if node.role is not Role.MANAGER:
        return NO_MANAGER
    if health is None:
        return ApiManagerStatus(reachability="unknown", addr=node.manager_addr)
    reachability = "reachable" if health.reachable else "unreachable"
    return ApiManagerStatus(leader=health.leader, reachability=reachability, addr=node.manager_addr)


# --- service ------------------------------------------------------------------------------------


def api_service(
    service: Service, view: StoreView, *, with_defaults: bool = False
) -> ServiceObject[JsonObject]:
    """A service in the Engine API's form. ``with_defaults`` is Docker's ``insertDefaults``."""
    spec, previous = scaling_edits.shown_spec(service.spec), service.previous_spec
    stopped = is_stopped(view, service)
    return ServiceObject(
        **_common_fields(service, service.written),
        spec=service_spec_to_json(spec, with_defaults=with_defaults),
        previous_spec=service_spec_to_json(previous) if previous else None,
        endpoint=_endpoint(service, view),
        update_status=_update_status(service, stopped=stopped),
        stopped=stopped,
        waits_for_job=stopped and waits_for_job(view, service),
        job_status=_job_status(service),
    )


def _job_status(service: Service) -> ApiJobStatus | None:
    if service.job_status is None:
        return None
    return ApiJobStatus(
        job_iteration=JobIteration(service.job_status.iteration),
        last_execution=rfc3339(service.job_status.began_at),
        stopped=service.is_stopped,
    )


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


def _endpoint(service: Service, view: StoreView) -> ApiEndpoint:
    """A service's ``Endpoint``: its requested and allocated ports, virtual IPs and routes."""
    spec = service.spec.endpoint_spec or EndpointSpec()
    if not service.attachments and spec in {EndpointSpec(), EndpointSpec(mode="vip")}:
        return ApiEndpoint()
    return ApiEndpoint(
        spec=EndpointSpec(mode=spec.mode or "vip", ports=spec.ports),
        ports=service.ports or spec.ports,
        virtual_ips=tuple(
            VirtualIp(network_id=attachment.network_id, addr=_with_length(attachment, view))
            for attachment in service.attachments
            if attachment.address
        ),
        routes=tuple(map(_route, view.routes.of(service.id))),
    )


def _route(route: RouteRecord) -> ApiRoute:
    return ApiRoute(
        urls=tuple(map(route.url, route.hosts)),
        hosts=route.hosts,
        redirect_from=route.redirect_from,
        path=route.path,
        port=route.port,
        tls=route.tls,
    )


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


def _update_status(service: Service, *, stopped: bool) -> ApiUpdateStatus:
    # After a change, Docker's client would wait for ever for the tasks of the spec.
    if stopped and not service.is_paused:
        return ApiUpdateStatus(state="completed", message="the service is stopped")
    status = service.update_status
    # At the sight of a completed update, Docker's client would not wait for the later change.
    if status is None or status.cause is UpdateCause.OUTDATED:
        return NO_UPDATE
    shown = ApiUpdateStatus(
        state=status.state.value,
        started_at=rfc3339(status.started_at),
        completed_at=rfc3339(status.completed_at) if status.completed_at else "",
        message=status.message,
    )
    if status.cause is None:  # an older release has stored only the message
        return shown
    return replace(
        shown,
        cause=status.cause.value,
        reason=causes.update_reason(status) if status.cause.is_failure else None,
        failed_task=status.failed_task,
        wait_cause=status.wait.cause.value if status.wait else "",
        waits_for=status.wait.subject if status.wait else None,
    )


# --- task ---------------------------------------------------------------------------------------


def api_task(task: Task, view: StoreView) -> TaskObject[JsonObject]:
    return TaskSerializer(view).api_task(task)


class TaskSerializer:
    """Converts the tasks of one list, and caches the specs and networks that they share."""

    def __init__(self, view: StoreView) -> None:
        self._view = view
        self._specs: dict[tuple[str, int], JsonObject] = {}
        self._networks: dict[str, TaskNetwork] = {}

    def api_task(self, task: Task) -> TaskObject[JsonObject]:
        task = lost_nodes.displayed_task(self._view, task)
        return TaskObject(
            **_common_fields(task),
            labels={},
            spec=self._spec(task),
            service_id=task.service_id,
            slot=task.number,
            node_id=task.node_id,
            assigned_generic_resources=task.generic_resources,
            status=_task_status(task.status, task.ports),
            desired_state=task.api_desired_state.api_name,
            job_iteration=None if task.job_iteration is None else JobIteration(task.job_iteration),
            networks_attachments=tuple(self._attachment(a) for a in task.attachments if a.address),
        )

    def _spec(self, task: Task) -> JsonObject:
        key = task.service_id, task.spec_version
        if key not in self._specs:
            self._specs[key] = _task_spec(task.spec)
        return self._specs[key]

    def _attachment(self, attachment: Attachment) -> ApiAttachment:
        ident = attachment.network_id
        if ident not in self._networks:
            network = self._view.network(ident)
            self._networks[ident] = _task_network(network) if network else TaskNetwork(id=ident)
        address = _with_length(attachment, self._view)
        return ApiAttachment(network=self._networks[ident], addresses=(address,))


def _task_network(network: Network) -> TaskNetwork:
    spec = network.spec
    config = AddressRange(
        subnet=network.subnet, range=spec.addresses.ip_range, gateway=network.gateway
    )
    addresses = IpamOptions(driver=Driver(name="default"), configs=(config,))
    return TaskNetwork(
        **_common_fields(network),
        spec=TaskNetworkSpec(
            name=spec.name,
            labels=spec.labels,
            driver_configuration=Driver(name="overlay", options=spec.options),
            internal=spec.internal,
            attachable=spec.attachable,
            ingress=spec.ingress,
            ipam_options=addresses if spec.ipam and spec.ipam.config else None,
            scope="swarm",
        ),
        driver_state=DriverState(name="overlay", options=spec.options),
        ipam_options=addresses,
    )


def _task_status(status: TaskStatus, ports: tuple[PortConfig, ...]) -> ApiTaskStatus:
    has_ports = ports and status.state is TaskState.RUNNING
    bound = tuple(port for port in ports if port.publish_mode == "host") if has_ports else ()
    return ApiTaskStatus(
        timestamp=rfc3339(status.at),
        state=status.state.api_name,
        message=status.message,
        err=status.err,
        failed_check=status.failed_check,
        unready=status.unready,
        cause=status.cause.value if status.cause else "",
        killed_after=status.killed_after,
        container_status=_container_status(status.container),
        port_status=PortStatus(ports=bound),
    )


def _container_status(container: ContainerStatus | None) -> ApiContainerStatus:
    if container is None:
        return NO_CONTAINER
    return ApiContainerStatus(
        container_id=container.container_id, pid=container.pid, exit_code=container.exit_code or 0
    )


# --- secret, config -----------------------------------------------------------------------------


def api_file(obj: Secret | Config) -> ApiFile:
    """A secret or config in the Engine API's form. Only a config includes its data."""
    spec = ApiFileSpec(
        name=obj.spec.name,
        labels=obj.spec.labels,
        driver=obj.spec.driver if isinstance(obj, Secret) else None,
        templating=obj.spec.templating,
        data=base64.b64encode(obj.data).decode() if isinstance(obj, Config) else None,
    )
    return ApiFile(**_common_fields(obj), spec=spec)


# --- swarm --------------------------------------------------------------------------------------


def api_event(event: ClusterEvent) -> ApiEvent:
    """An event in the Engine API's form, with its attributes sorted as by Go's encoder."""
    return ApiEvent(
        type=event.kind,
        action=event.action,
        actor=Actor(id=event.id, attributes=dict(sorted(event.attributes.items()))),
        scope="swarm",
        time=event.at // SECOND,
        time_nano=event.at,
    )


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


def _cluster(cluster: Cluster) -> SwarmObject[JsonObject]:
    """The cluster, without its secrets (``/info``)."""
    return SwarmObject(
        **_common_fields(cluster),
        spec=cluster_spec_to_json(cluster.spec),
        tls_info=_tls_info(cluster.root_ca.cert, (cluster.next_ca or cluster.root_ca).cert),
        root_rotation_in_progress=cluster.next_ca is not None,
        default_addr_pool=cluster.address_pools or None,
        subnet_size=cluster.subnet_size,
        data_path_port=cluster.data_port,
        rehearsal=cluster.is_rehearsal,
    )


def api_swarm(stored: Cluster) -> SwarmObject[JsonObject]:
    """The cluster with its join tokens (``GET /swarm``)."""
    tokens = ApiJoinTokens(worker=stored.tokens.worker, manager=stored.tokens.manager)
    return replace(_cluster(stored), join_tokens=tokens)


def api_swarm_info(
    local: LocalState, view: StoreView | None
) -> SwarmSection[SwarmObject[JsonObject]]:
    """The ``Swarm`` section of ``/info``; ``view`` is None on a node that is no manager."""
    managers = tuple(RemoteManager(node_id=node_id, addr=addr) for node_id, addr in local.managers)
    return SwarmSection(
        node_id=local.node_id,
        node_addr=local.node_addr,
        local_node_state=local.state,
        control_available=view is not None,
        error=local.error,
        remote_managers=managers or None,
        nodes=len(list(view.nodes())) if view else None,
        managers=sum(bool(node.manager_addr) for node in view.nodes()) if view else None,
        cluster=_cluster(view.cluster) if view and view.cluster else None,
    )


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
