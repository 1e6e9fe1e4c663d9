"""``/_ping``, ``/version``, ``/info``, ``/system/df`` and metrics: the engine's data and ours.

The first three also work while the engine is down, which is when users need them.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import parse_qs

import msgspec
import trio

from swarmlet import __version__
from swarmlet.api.backend import Backend
from swarmlet.api.core import messages, shapes
from swarmlet.api.core.versions import NEWEST, OLDEST
from swarmlet.api.handler import ApiCall, ApiResponse, error_response, manager_view
from swarmlet.api.http.exchange import Exchange
from swarmlet.api.http.http1 import HttpStatistics
from swarmlet.control.volumes import protection
from swarmlet.engine.core.versions import ApiVersion, EngineVersions, format_version
from swarmlet.errors import UNKNOWN_ROUTE, EngineError, EngineUnavailable, InvalidInput, NotFound
from swarmlet.model import host_access, label_places
from swarmlet.model.api.docker.system import ApiInfo, Component, SwarmObject
from swarmlet.model.api.host_facts import HostFacts
from swarmlet.model.api_routes import Nothing
from swarmlet.model.json_types import JsonObject
from swarmlet.model.labels import Place
from swarmlet.model.specs import Role
from swarmlet.obs import metrics
from swarmlet.obs.metrics import CONTENT_TYPE, MetricSample, RequestLatencies
from swarmlet.runtime.lazy import LazyModule, load
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.store import StoreView

if TYPE_CHECKING:
    from swarmlet.obs import exposition
else:
    exposition = LazyModule("swarmlet.obs.exposition")


_NEWEST: Final = format_version(NEWEST)
_OLDEST: Final = format_version(OLDEST)


async def ping(call: ApiCall) -> ApiResponse:
    """``GET /_ping``: report the API version and swarm state, even if the engine hangs."""
    headers = [
        (b"Content-Type", b"text/plain; charset=utf-8"),
        (b"Cache-Control", b"no-cache, no-store, must-revalidate"),
        (b"Pragma", b"no-cache"),
        (b"Swarm", swarm_header(call).encode()),
    ]
    engine = await _engine(call)
    if engine is not None and engine.experimental:
        headers.append((b"Docker-Experimental", b"true"))
    if engine is not None and engine.builder:
        headers.append((b"Builder-Version", engine.builder.encode()))
    body = b"" if call.exchange.request.method == "HEAD" else b"OK"
    return ApiResponse(body, headers=headers)


def swarm_header(call: ApiCall) -> str:
    """The ``Swarm`` header: ``active/manager``, ``inactive`` and so on."""
    local = call.backend.local_state()
    if local.state != "active":
        return local.state
    return "active/manager" if local.role is Role.MANAGER else "active/worker"


async def _engine(call: ApiCall) -> EngineVersions | None:
    try:
        return await call.engine.versions()
    except (EngineUnavailable, EngineError):
        return None


async def get_version(call: ApiCall) -> ApiResponse:
    """``GET /version``: the engine's version, with swarmlet as one more component."""
    try:
        body = await _engine_json(call, "/version")
    except EngineUnavailable:
        body = _fallback_version()
    body["ApiVersion"], body["MinAPIVersion"] = _NEWEST, _OLDEST
    versions: dict[str, object] = {"ApiVersion": _NEWEST, "MinAPIVersion": _OLDEST}
    components = body.get("Components") or []
    for component in components:
        if component.get("Name") == "Engine" and isinstance(component.get("Details"), dict):
            component["Details"] |= versions
    own_component = Component(name="swarmlet", version=__version__, details=versions)
    body["Components"] = [*components, own_component]
    return ApiResponse(body)


def _fallback_version() -> JsonObject:
    return {
        "Platform": {"Name": "swarmlet (the Docker Engine does not answer)"},
        "Components": [],
        "Version": __version__,
        "GitCommit": "",
        "GoVersion": "",
        "Os": os.uname().sysname.lower(),
        "Arch": os.uname().machine,
        "KernelVersion": os.uname().release,
        "BuildTime": "",
    }


async def get_info(call: ApiCall) -> ApiResponse:
    """``GET /info``: the engine's information, with swarmlet's ``Swarm`` section."""
    try:
        body = await _engine_json(call, "/info", call.version)
    except EngineUnavailable as exc:
        body = msgspec.to_builtins(_fallback_info(exc.message))
    view = manager_view(call)
    swarm = body["Swarm"] = shapes.api_swarm_info(call.backend.local_state(), view)
    if not call.caller.is_admin:
        return ApiResponse(_public_info(body, swarm.cluster))
    if view is not None and view.cluster:
        warnings = [
            *shapes.raft_warnings(view.cluster.spec),
            *islice(_missing_secrets(view), _MAX_LABEL_WARNINGS),
            *islice(_ignored_labels(view), _MAX_LABEL_WARNINGS),
        ]
        if warnings:
            body["Warnings"] = [*(body.get("Warnings") or ()), *warnings]
    return ApiResponse(body)


# The fields of the engine's ``/info`` that viewers and deployers get.
_PUBLIC_INFO: Final = frozenset(
    {
        *("ID", "Name", "OSType", "OperatingSystem", "OSVersion", "Architecture", "KernelVersion"),
        *("ServerVersion", "NCPU", "MemTotal", "SystemTime", "Driver", "LoggingDriver"),
        *("CgroupDriver", "CgroupVersion", "IndexServerAddress", "Swarm"),
    }
)


def _public_info(body: JsonObject, cluster: SwarmObject[JsonObject] | None) -> JsonObject:
    """``/info`` for a viewer or deployer. The cluster's labels may hold passwords."""
    if cluster is not None:
        spec = cluster.spec
        spec["Labels"] = {k: v for k, v in spec["Labels"].items() if k == host_access.ALLOWED.name}
    return {key: value for key, value in body.items() if key in _PUBLIC_INFO}


# The most ineffective labels that ``/info`` warns about.
_MAX_LABEL_WARNINGS: Final = 20


def _ignored_labels(view: StoreView) -> Iterator[str]:
    """Warnings for ``/info`` about ineffective labels of the cluster, nodes, networks etc."""
    owners = chain(
        [("the cluster", view.cluster.spec.labels, Place.CLUSTER)] if view.cluster else [],
        ((f"node {node.hostname}", node.spec.labels, Place.NODE) for node in view.nodes()),
        ((f"network {n.spec.name}", n.spec.labels, Place.NETWORK) for n in view.networks()),
        ((f"secret {s.spec.name}", s.spec.labels, Place.SECRET) for s in view.secrets.all()),
        ((f"config {c.spec.name}", c.spec.labels, Place.CONFIG) for c in view.configs.all()),
    )
    for owner, labels, place in owners:
        for name, reason in label_places.warnings(labels, place):
            yield f"WARNING: label {name} of {owner}: {reason}"


def _missing_secrets(view: StoreView) -> Iterator[str]:
    for service in view.services():
        if missing := protection.missing_secret(view, service.spec.labels):
            yield f"WARNING: service {service.spec.name}: {missing}"


def _fallback_info(problem: str) -> ApiInfo:
    return ApiInfo(
        name=os.uname().nodename,
        os_type=os.uname().sysname.lower(),
        architecture=os.uname().machine,
        kernel_version=os.uname().release,
        warnings=(f"WARNING: {problem}",),
    )


async def _engine_json(call: ApiCall, target: str, version: ApiVersion | None = None) -> JsonObject:
    answer = await call.engine.get(target, version)
    return msgspec.json.decode(answer.body, type=JsonObject)


async def get_metrics(call: ApiCall, _: Nothing) -> ApiResponse:
    """``GET /swarmlet/metrics``: this node's metrics, in Prometheus's text format."""
    return ApiResponse(await call.metrics(), headers=[(b"Content-Type", CONTENT_TYPE.encode())])


# The API version that added totals to ``/system/df``; its clients show nothing without them.
_HAS_TOTALS: Final = (1, 52)

_ACTIVE_STATES: Final = frozenset({"running", "paused", "restarting"})


class _UsageTotals(NamedTuple):
    """For one kind of object: the number in use, the total bytes, and the reclaimable bytes."""

    active: int
    size: int
    free: int


async def get_disk_usage(call: ApiCall) -> ApiResponse | None:
    """``GET /system/df``: add the totals of API 1.52 to the response of an older engine."""
    if call.version < _HAS_TOTALS or (await call.engine.versions()).newest >= _HAS_TOTALS:
        return None
    query = call.exchange.request.target.partition(b"?")[2].decode("latin-1")
    answer = await call.request_engine("GET", f"/system/df?{query}")
    disk = msgspec.json.decode(answer.body, type=JsonObject)
    kinds = parse_qs(query).get("type", list(_KINDS))
    if unknown := [kind for kind in kinds if kind not in _KINDS]:
        raise InvalidInput(f"unknown object type: {unknown[0]}")
    verbose = call.flag("verbose")
    response: JsonObject = {} if verbose else disk
    for kind in kinds:
        field, name, totals_of = _KINDS[kind]
        items = disk.get(field) or []
        total = totals_of(disk, items)
        response[name] = {
            "ActiveCount": total.active,
            "TotalCount": len(items),
            "TotalSize": total.size,
            "Reclaimable": total.free,
            **({"Items": items} if verbose else {}),
        }
    return ApiResponse(response)


def _images(disk: JsonObject, images: list[JsonObject]) -> _UsageTotals:
    unused = [image for image in images if image["Containers"] == 0 and image["SharedSize"] >= 0]
    return _UsageTotals(
        active=sum(image["Containers"] > 0 for image in images),
        size=disk.get("LayersSize") or 0,
        free=sum(image["Size"] - image["SharedSize"] for image in unused),
    )


def _containers(_: JsonObject, containers: list[JsonObject]) -> _UsageTotals:
    sizes = [container.get("SizeRw", 0) for container in containers]
    active_sizes = [c.get("SizeRw", 0) for c in containers if c.get("State") in _ACTIVE_STATES]
    return _UsageTotals(len(active_sizes), sum(sizes), sum(sizes) - sum(active_sizes))


def _volumes(_: JsonObject, volumes: list[JsonObject]) -> _UsageTotals:
    usages = [volume.get("UsageData") or {"RefCount": 0, "Size": 0} for volume in volumes]
    active_sizes = [max(usage["Size"], 0) for usage in usages if usage["RefCount"] > 0]
    size = sum(max(usage["Size"], 0) for usage in usages)
    return _UsageTotals(len(active_sizes), size, size - sum(active_sizes))


def _cache(_: JsonObject, records: list[JsonObject]) -> _UsageTotals:
    """The totals of the build cache, without shared records, which are counted elsewhere."""
    active_sizes = [0 if r["Shared"] else r["Size"] for r in records if r["InUse"]]
    size = sum(record["Size"] for record in records if not record["Shared"])
    return _UsageTotals(len(active_sizes), size, size - sum(active_sizes))


# By the query's ``type``: the old field, the new field, and the function for the totals.
_KINDS: Final[
    dict[str, tuple[str, str, Callable[[JsonObject, list[JsonObject]], _UsageTotals]]]
] = {
    "image": ("Images", "ImageUsage", _images),
    "container": ("Containers", "ContainerUsage", _containers),
    "volume": ("Volumes", "VolumeUsage", _volumes),
    "build-cache": ("BuildCache", "BuildCacheUsage", _cache),
}


# Seconds for which rendered metrics are cached: anybody may reach the metrics port.
METRICS_TTL: Final = 1.0


class MetricsExporter:
    """Serves Prometheus metrics: ``/swarmlet/metrics`` in the API, ``/metrics`` on its own port."""

    def __init__(self, backend: Backend, server_stats: HttpStatistics) -> None:
        self._backend = backend
        self._server_stats = server_stats
        self._latencies = RequestLatencies(backend.now)
        self.observe_request = self._latencies.observe
        self._render_lock = trio.Lock()
        self._cache = (-math.inf, b"")

    async def render(self) -> bytes:
        """All metrics in Prometheus's text format, cached for a second."""
        async with self._render_lock:
            rendered_at, text = self._cache
            if trio.current_time() - rendered_at >= METRICS_TTL:
                await load(exposition)
                readings = [
                    *await self._backend.metric_samples(),
                    *_server_metrics(self._server_stats),
                    *self._latencies.samples(),
                ]
                text = b"".join(await run_steps(exposition.render(readings)))
                self._cache = (trio.current_time(), text)
            return text

    async def __call__(self, exchange: Exchange) -> None:
        path = exchange.request.target.partition(b"?")[0]
        if exchange.request.method not in {"GET", "HEAD"} or path != b"/metrics":
            error = NotFound(
                messages.PAGE_NOT_FOUND, advice="metrics: GET /metrics", about=UNKNOWN_ROUTE
            )
            answer = error_response(error)
            kind = (b"Content-Type", b"application/json")
            await exchange.respond(answer.status, [kind], answer.encode_body())
            return
        kind = (b"Content-Type", metrics.CONTENT_TYPE.encode())
        await exchange.respond(200, [kind], await self.render())


def _server_metrics(stats: HttpStatistics) -> Iterator[MetricSample]:
    yield MetricSample(metrics.API_CONNECTIONS, stats.connections)
    yield MetricSample(metrics.API_REQUESTS, stats.requests)
    yield MetricSample(metrics.API_REFUSED, stats.refused)
    yield MetricSample(metrics.API_FAILURES, stats.failures)


async def get_host_facts(call: ApiCall, _: Nothing) -> HostFacts:
    """``GET /swarmlet/host``: the facts that ``swarmlet doctor`` checks; also outside a cluster."""
    return await call.backend.host_facts()
