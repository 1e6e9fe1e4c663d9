"""The extra API requests of each web page, whose replies its template gets as ``data``."""

import json
from typing import Final, NamedTuple, get_args, get_origin
from urllib.parse import quote

import msgspec

from swarmlet.display.reads import AnyRead, ApiRead
from swarmlet.features.web.core.places import PagePlace
from swarmlet.model.api import notifications
from swarmlet.model.api import schedules as jobs
from swarmlet.model.api.audit import READ_AUDIT, AuditSelection
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.service_history import SERVICE_HISTORY
from swarmlet.model.api.stacks import STACK_HISTORY
from swarmlet.model.api.usage import DISKS, NodeQuery
from swarmlet.model.api.volumes import LIST_VOLUMES
from swarmlet.model.api.work import LIST_WORK
from swarmlet.model.api_routes import Lines, read_reply

#: Entries of the audit log on the page.
AUDIT_ENTRIES: Final = 100


class ViewRead(NamedTuple):
    """An API request that a web page repeats.

    With ``follows_rows``, any change in the dashboard's stream repeats it early, but at least
    ``min_pause`` seconds after the last time.
    """

    request: AnyRead
    follows_rows: bool = False
    min_pause: float = 0.0

    def decode(self, body: bytes) -> object:
        """The reply with its type; for a stream, the list of its lines."""
        kind = self.request.kind
        if get_origin(kind) is Lines:
            return msgspec.json.Decoder(get_args(kind)[0]).decode_lines(body)
        return read_reply(msgspec.json.decode(body), kind)


def reads_by_view(place: PagePlace) -> dict[str, ViewRead]:
    name = place.name
    filters = {"result": [place.option("result")]} if place.option("result") else {}
    audit = AuditSelection(last=str(AUDIT_ENTRIES), filters=json.dumps(filters))
    service = ApiRead(f"/services/{quote(name, safe='')}?health=why", ApiService)
    return {
        "service": ViewRead(service.after(2.0), follows_rows=True),
        "history": ViewRead(ApiRead.of(SERVICE_HISTORY, id=name).after(2.0), follows_rows=True),
        "stack": ViewRead(ApiRead.of(STACK_HISTORY, name=name).after(0.8), follows_rows=True),
        "jobs": ViewRead(ApiRead.of(jobs.LIST).after(2.0), follows_rows=True),
        "job": ViewRead(ApiRead.of(jobs.SHOW, id=name).after(0.8), follows_rows=True),
        "work": ViewRead(ApiRead.of(LIST_WORK).after(1.0)),
        "notifications": ViewRead(ApiRead.of(notifications.SHOW).after(2.0)),
        "node": ViewRead(ApiRead.of(DISKS, NodeQuery(name)).after(30.0)),
        # These call all nodes.
        "nodes": ViewRead(ApiRead.of(DISKS).after(30.0)),
        # A backup, a copy or a move changes the rows of the volume's services.
        "volumes": ViewRead(ApiRead.of(LIST_VOLUMES).after(30.0), follows_rows=True, min_pause=5.0),
        "audit": ViewRead(ApiRead.of(READ_AUDIT, audit).after(3.0)),
    }
