"""``/swarmlet/services/{id}/history``: who changed a service, when, and what."""

import pwd
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.core import shapes
from swarmlet.api.core.json_stream import Fragments, json_array, json_object
from swarmlet.api.handler import ApiCall, ApiResponse, Json, fresh_view
from swarmlet.api.http.transports import HalfCloseableTlsStream
from swarmlet.errors import NotFound
from swarmlet.model.objects import THE_CLUSTER, Author, Service
from swarmlet.model.spec_diff import FieldDiff, comparable, diff_specs
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.history import SpecChange, spec_changes
from swarmlet.state.lookup import find_service
from swarmlet.state.store import StoreView

# --- service history ----------------------------------------------------------------------------


async def service_history(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/services/{id}/history``: the latest change first."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    return await streaming.respond_json(call, _history(list(spec_changes(view, service)), view))


def _history(steps: list[SpecChange], view: StoreView) -> Fragments:
    """In time slices: a spec may have tens of thousands of labels, each a difference."""
    yield b"["
    for number, step in enumerate(steps):
        yield b"," if number else None
        yield from json_object(_shape(step, view))
    yield b"]"


def _shape(step: SpecChange, view: StoreView) -> Json:
    """``Differences`` is null where a spec on either side is not kept any more."""
    revision = step.revision
    changes = _differences(step)
    return {
        "Version": {"Index": revision.version},
        "At": shapes.rfc3339(revision.at),
        "Action": "create" if step.created else "rollback" if revision.reason else "update",
        "Reason": revision.reason,
        "Author": author_to_json(revision.author, view),
        "Differences": None if changes is None else json_array(map(difference_to_json, changes)),
    }


def author_to_json(author: Author, view: StoreView) -> Json:
    """Who asked for a change; None for the cluster itself."""
    if author == THE_CLUSTER:
        return None
    node = view.node(author.node_id)
    return {
        "User": author.user,
        "Login": author.login,
        "Client": author.client,
        "Address": author.address,
        "Program": author.program,
        "NodeID": author.node_id,
        "Node": node.hostname if node else "",
    }


def _differences(step: SpecChange) -> Iterator[FieldDiff] | None:
    if step.after is None or (step.before is None and not step.created):
        return None
    return spec_differences(step.before, step.after)


def spec_differences(before: ServiceSpec | None, after: ServiceSpec) -> Iterator[FieldDiff]:
    """The fields in which two specs differ, as the API spells them."""
    old = comparable(shapes.service_spec_to_json(before)) if before else None
    return diff_specs(old, comparable(shapes.service_spec_to_json(after)))


def difference_to_json(difference: FieldDiff) -> Json:
    """A changed field with both of its values."""
    return {"Path": difference.path, "Before": difference.before, "After": difference.after}


def spec_at_version(view: StoreView, service: Service, version: int) -> ServiceSpec:
    """The spec that a service had from a version on. Raises NotFound."""
    for step in spec_changes(view, service):
        if step.revision.version == version and step.after is not None:
            return step.after
    raise NotFound(
        f"version {version} of service {service.spec.name} is not known",
        advice=f"swarmlet service history {service.spec.name} lists the known versions",
    )


# --- callers ------------------------------------------------------------------------------------
# Who is at the other end of a connection: the author of a change.
#
# No proof: whoever may open the socket is root on this machine, and can be anybody.

#: Process, user and group of a unix socket's peer (struct ucred, unix(7)).
_CREDENTIALS: Final = struct.Struct("=iII")

#: What a process has as its login that nobody logged in for.
_NO_LOGIN: Final = 2**32 - 1

#: Characters of a client's name for itself. Browsers send some 120, Docker's clients 40.
_PROGRAM_CHARS: Final = 120

#: Seconds for a user's name: one from a directory (LDAP) must not hold up a write.
_NAME_WITHIN: Final = 0.3

#: One at a time, for the same reason: threads that wait for a directory are not ours to end.
_LOOKUP_LIMITER: Final = trio.CapacityLimiter(1)

#: Names of users, as they were when they were first told.
_names: Final[dict[int, str]] = {0: "root"}


class _Process(NamedTuple):
    """Whose process is at the other end, and who logged in to start it (sudo keeps that)."""

    pid: int
    uid: int
    login: int


async def identify_author(call: ApiCall) -> Author:
    """Who asks for a change of a service, and with which program."""
    program = call.exchange.request.header(b"user-agent")[:_PROGRAM_CHARS]
    caller = await _identify_caller(call.exchange.connection)
    return replace(caller, program=program, node_id=call.backend.local_state().node_id)


async def _identify_caller(stream: trio.abc.Stream) -> Author:
    if isinstance(stream, HalfCloseableTlsStream):
        return Author(client=stream.client, address=stream.address)
    process = _process(stream)
    if process is None:
        return Author()
    user = await _name(process.uid)
    if process.login in {process.uid, _NO_LOGIN}:
        return Author(user=user, process=process.pid)
    return Author(user=user, login=await _name(process.login), process=process.pid)


def _process(stream: trio.abc.Stream) -> _Process | None:
    """The process that opened a unix socket; None for any other stream."""
    if not isinstance(stream, trio.SocketStream) or stream.socket.family != socket.AF_UNIX:
        return None
    credentials = stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, _ = _CREDENTIALS.unpack(credentials)
    try:
        login = int(Path(f"/proc/{pid}/loginuid").read_bytes())
    except (OSError, ValueError):  # it has ended, or this kernel keeps no such record
        login = _NO_LOGIN
    return _Process(pid, uid, login)


async def _name(uid: int) -> str:
    """A user's name; ``uid 1005`` where nobody says it in time."""
    if uid not in _names:
        with trio.move_on_after(_NAME_WITHIN), suppress(KeyError):
            user = await trio.to_thread.run_sync(
                pwd.getpwuid, uid, abandon_on_cancel=True, limiter=_LOOKUP_LIMITER
            )
            _names[uid] = user.pw_name
    return _names.get(uid, f"uid {uid}")
