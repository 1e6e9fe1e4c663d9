"""``/swarmlet/services/{id}/history``: who changed a service, when, and what."""

from collections.abc import Iterator
from typing import Final
from urllib.parse import unquote

from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.core import shapes
from swarmlet.api.core.json_stream import Fragments, json_array, json_object
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.local_user import identify_local_user
from swarmlet.errors import NotFound
from swarmlet.model.json_types import Json
from swarmlet.model.objects import THE_CLUSTER, Author, Service
from swarmlet.model.spec_diff import FieldDiff, comparable, diff_specs
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.history import SpecChange, spec_changes
from swarmlet.state.lookup import find_service
from swarmlet.state.store import StoreView


async def service_history(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/services/{id}/history``: the changes of a service, the latest first."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    return await streaming.respond_json(call, _history(list(spec_changes(view, service)), view))


def _history(spec_history: list[SpecChange], view: StoreView) -> Fragments:
    """Encode a history in time slices: a spec may have tens of thousands of changed labels."""
    yield b"["
    for number, change in enumerate(spec_history):
        yield b"," if number else None
        yield from json_object(_to_json(change, view))
    yield b"]"


def _to_json(change: SpecChange, view: StoreView) -> Json:
    """A history entry. ``Differences`` is null if the old or new spec is no longer stored."""
    revision = change.revision
    differences = _differences(change)
    return {
        "Version": {"Index": revision.version},
        "At": shapes.rfc3339(revision.at),
        "Action": "create" if change.created else "rollback" if revision.reason else "update",
        "Reason": revision.reason,
        "ByHand": revision.by_hand,
        "Author": author_to_json(revision.author, view),
        "Differences": None
        if differences is None
        else json_array(map(difference_to_json, differences)),
    }


def author_to_json(author: Author, view: StoreView) -> Json:
    """The author of a change as JSON; None if the cluster made the change itself."""
    if author == THE_CLUSTER:
        return None
    node = view.node(author.node_id)
    return {
        "User": author.user,
        "Login": author.login,
        "Person": author.person,
        "Client": author.client,
        "Address": author.address,
        "Program": author.program,
        "NodeID": author.node_id,
        "Node": node.hostname if node else "",
    }


def _differences(change: SpecChange) -> Iterator[FieldDiff] | None:
    if change.after is None or (change.before is None and not change.created):
        return None
    return spec_differences(change.before, change.after)


def spec_differences(before: ServiceSpec | None, after: ServiceSpec) -> Iterator[FieldDiff]:
    """The fields in which two specs differ, with the API's field names."""
    old = comparable(shapes.service_spec_to_json(before)) if before else None
    return diff_specs(old, comparable(shapes.service_spec_to_json(after)))


def difference_to_json(difference: FieldDiff) -> Json:
    return {"Path": difference.path, "Before": difference.before, "After": difference.after}


def spec_at_version(view: StoreView, service: Service, version: int) -> ServiceSpec:
    """The spec that a service had from a version on. Raises NotFound."""
    for change in spec_changes(view, service):
        if change.revision.version == version and change.after is not None:
            return change.after
    raise NotFound(
        f"version {version} of service {service.spec.name} is not known",
        advice=f"swarmlet service history {service.spec.name} lists the known versions",
    )


# The author of a change is informational only: any user of the socket is root on this machine.

# The most characters kept of a User-Agent. Browsers send about 120, Docker's clients 40.
_PROGRAM_CHARS: Final = 120
_PERSON_CHARS: Final = 60


async def identify_author(call: ApiCall) -> Author:
    """Identify the user or client, and the program, that sent a request."""
    program = call.exchange.request.header(b"user-agent")[:_PROGRAM_CHARS]
    author = await _identify_caller(call)
    claim = unquote(call.exchange.request.header(b"swarmlet-person"))[:_PERSON_CHARS]
    person = "".join(filter(str.isprintable, claim)).strip()
    if person not in {author.user, author.login, author.client}:
        author = replace(author, person=person)
    return replace(author, program=program, node_id=call.backend.local_state().node_id)


async def _identify_caller(call: ApiCall) -> Author:
    if call.caller.name:
        return Author(client=call.caller.name, address=call.caller.address)
    user, login, process = await identify_local_user(call.exchange.connection)
    return Author(user=user, login=login, process=process)
