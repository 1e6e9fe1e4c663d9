"""The certificates of API clients that are about to expire."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.model.objects import ApiClient
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.runtime.clock import SECOND, Instant, format_time
from swarmlet.state.store import StoreView

_HOUR: Final = 3600 * SECOND
_DAY: Final = 24 * _HOUR


def notice_period(certificate: ApiClient) -> int:
    """How long before its end a certificate is due: a quarter of its life, within limits."""
    return min(max((certificate.expires_at - certificate.created_at) // 4, 3 * _HOUR), 30 * _DAY)


def client_problems(view: StoreView, now: Instant) -> Iterator[ClusterProblem]:
    """The certificates that expire soon or just have, except those issued for a day or less."""
    for client in view.cluster.api_clients if view.cluster else ():
        end = client.expires_at
        period = notice_period(client)
        if end - client.created_at > _DAY and abs(end - now) < period:
            reason = f"its validity ends at {format_time(end)}"
            problem = ClusterProblem.of(
                ProblemKind.CLIENT_EXPIRING, client.name, reason, end - period
            )
            headline = f"the certificate of client {client.name} has expired"
            yield problem if now < end else replace(problem, headline=headline)
