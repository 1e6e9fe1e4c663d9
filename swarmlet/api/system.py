"""``/_ping``, ``/version`` and ``/info``: the engine's answers with swarmlet's part in them.

They answer without an engine too: that is when a user asks.
"""

import platform
from typing import Any, Final

import msgspec

from swarmlet import __version__
from swarmlet.api import shapes
from swarmlet.api.calls import ApiCall, ApiResponse
from swarmlet.api.versions import NEWEST, OLDEST
from swarmlet.engine.core.versions import ApiVersion, EngineVersions, format_version
from swarmlet.errors import EngineError, EngineUnavailable, Unavailable
from swarmlet.model.specs import Role
from swarmlet.obs.metrics import CONTENT_TYPE
from swarmlet.state.store import StoreView

Json = dict[str, Any]

_NEWEST: Final = format_version(NEWEST)
_OLDEST: Final = format_version(OLDEST)


async def ping(call: ApiCall) -> ApiResponse:
    """Say that the daemon lives, and what it speaks. An engine that hangs costs little time."""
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
    """The engine's version with ours in it: clients print both."""
    try:
        body = await _engine_json(call, "/version")
    except EngineUnavailable:
        body = _fallback_version()
    body["ApiVersion"], body["MinAPIVersion"] = _NEWEST, _OLDEST
    own_component = {
        "Name": "swarmlet",
        "Version": __version__,
        "Details": {"ApiVersion": _NEWEST, "MinAPIVersion": _OLDEST},
    }
    body["Components"] = [*(body.get("Components") or []), own_component]
    for component in body["Components"]:
        if component.get("Name") == "Engine" and isinstance(component.get("Details"), dict):
            component["Details"] |= {"ApiVersion": _NEWEST, "MinAPIVersion": _OLDEST}
    return ApiResponse(body)


def _fallback_version() -> Json:
    return {
        "Platform": {"Name": "swarmlet (the Docker Engine does not answer)"},
        "Components": [],
        "Version": __version__,
        "GitCommit": "",
        "GoVersion": "",
        "Os": platform.system().lower(),
        "Arch": platform.machine(),
        "KernelVersion": platform.release(),
        "BuildTime": "",
    }


async def get_info(call: ApiCall) -> ApiResponse:
    """The engine's information with our ``Swarm`` section."""
    try:
        body = await _engine_json(call, "/info", call.version)
    except EngineUnavailable as exc:
        body = _fallback_info(exc.message)
    view = manager_view(call)
    body["Swarm"] = shapes.swarm_info_to_json(call.backend.local_state(), view)
    if view is not None and view.cluster and (warnings := shapes.raft_warnings(view.cluster.spec)):
        body["Warnings"] = [*(body.get("Warnings") or ()), *warnings]
    return ApiResponse(body)


def manager_view(call: ApiCall) -> StoreView | None:
    """The replica, None on a node that is no manager."""
    try:
        return call.backend.view()
    except Unavailable:
        return None


def _fallback_info(problem: str) -> Json:
    return {
        "ID": "",
        "Name": platform.node(),
        "OSType": platform.system().lower(),
        "Architecture": platform.machine(),
        "KernelVersion": platform.release(),
        "ServerVersion": "",
        "Warnings": [f"WARNING: {problem}"],
    }


async def _engine_json(call: ApiCall, target: str, version: ApiVersion | None = None) -> Json:
    answer = await call.engine.get(target, version)
    return msgspec.json.decode(answer.body, type=Json)


async def get_metrics(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/metrics``, on every node."""
    return ApiResponse(await call.metrics(), headers=[(b"Content-Type", CONTENT_TYPE.encode())])
