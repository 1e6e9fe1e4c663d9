"""``/swarmlet/host``: how the machine is that answers, for ``swarmlet doctor``."""

import msgspec

from swarmlet.api.calls import ApiCall, ApiResponse


async def get_host_facts(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/host``, on every node, and before it is one: facts, no verdicts."""
    return ApiResponse(msgspec.to_builtins(await call.backend.host_facts()))
