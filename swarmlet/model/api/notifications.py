"""The API routes for receivers and silences of notifications.

No reply shows the whole URL of a receiver.
"""

from typing import Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, Nothing, TypedRoute
from swarmlet.model.notifications.records import SilenceScope


class NewReceiver(ApiBody, frozen=True, kw_only=True):
    url: str = ""
    #: "" for a name made of its form.
    name: str = ""
    #: "" for the form that its URL shows, or else plain JSON.
    form: str = ""
    cluster_name: str = ""


class ReceiverReport(ApiBody, frozen=True, kw_only=True):
    name: str
    form: str
    #: The part of its URL that is no secret.
    address: str
    cluster_name: str = ""
    #: The numbers of messages that wait for it, and that it will never get.
    waiting: int
    dropped: int
    error: str
    failing_since: str | None = None


class ReceiverTest(ApiBody, frozen=True, kw_only=True):
    ok: bool = msgspec.field(name="OK")
    answer: str


class SilenceRequest(ApiBody, frozen=True, kw_only=True):
    scope: SilenceScope = SilenceScope.CLUSTER
    name: str = ""
    #: In nanoseconds.
    duration: int = 0


class SilenceReport(ApiBody, frozen=True, kw_only=True):
    scope: str
    #: "" for the whole cluster.
    name: str
    until: str


class Notifications(ApiBody, frozen=True, kw_only=True):
    receivers: tuple[ReceiverReport, ...] = ()
    silences: tuple[SilenceReport, ...] = ()
    #: Why heartbeats are withheld; "" if they are sent.
    heartbeat_obstacle: str = ""


_ADMIN: Final = Permission.ADMIN
_RECEIVER: Final = "/swarmlet/receivers/{name}"

SHOW: Final = TypedRoute("GET", "/swarmlet/notifications", _ADMIN, Nothing, Notifications, "0.3")
ADD_RECEIVER: Final = TypedRoute(
    "POST", "/swarmlet/receivers/create", _ADMIN, NewReceiver, ReceiverReport, "0.3", 201
)
REMOVE_RECEIVER: Final = TypedRoute("DELETE", _RECEIVER, _ADMIN, Nothing, Nothing, "0.3")
TEST_RECEIVER: Final = TypedRoute("POST", f"{_RECEIVER}/test", _ADMIN, Nothing, ReceiverTest, "0.3")
SILENCE: Final = TypedRoute(
    "POST", "/swarmlet/silences/create", _ADMIN, SilenceRequest, SilenceReport, "0.3", 201
)
END_SILENCE: Final = TypedRoute(
    "POST", "/swarmlet/silences/end", _ADMIN, SilenceRequest, Nothing, "0.3", ignores=("Duration",)
)
