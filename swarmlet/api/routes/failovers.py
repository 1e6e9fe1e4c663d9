"""The warnings about failovers that a request takes away. Ask for them before its write."""

from swarmlet.api.handler import ApiCall
from swarmlet.control.sidecars.admission import Planned
from swarmlet.control.volumes import lost_failovers
from swarmlet.model.notices import SpecNotice
from swarmlet.state.previews import Preview


def preview(call: ApiCall) -> Preview:
    return Preview(call.unfiltered.view())


def warnings(call: ApiCall, after: Preview) -> list[str]:
    return lost_failovers.warnings(call.unfiltered.view(), after, call.caller, call.backend.now())


def of_services(call: ApiCall, specs: Planned) -> list[SpecNotice]:
    """The warnings for the caller's write of these specs, by name; None removes a service."""
    if not specs or not call.unfiltered.view().volumes:
        return []
    after = preview(call)
    after.write_services(specs, by_deployer=not call.caller.is_admin)
    return list(map(SpecNotice, warnings(call, after)))
