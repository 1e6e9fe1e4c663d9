"""Certificates are renewed before they end."""

import random
from pathlib import Path
from unittest import mock

import pytest
import trio
from structlog.testing import capture_logs
from swarmlet.agent.session import NodeRemoved
from swarmlet.clock import SECOND, Instant, Nanos
from swarmlet.errors import IdentityInUse, Unavailable
from swarmlet.model.objects import Cluster, Credentials, JoinTokens
from swarmlet.model.specs import ClusterSpec, Role
from swarmlet.node import certificate
from swarmlet.node.certificate import CertificateRenewer, renew_when_due, renewal_time
from swarmlet.rpc.calls import (
    AddressesRequest,
    AddressesResponse,
    CallRefused,
    ErrorResponse,
    RenewResponse,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.security import ca
from swarmlet.security.identity import Identity, IdentityFiles

START = Instant(1_800_000_000 * SECOND)
DAY = Nanos(24 * 3600 * SECOND)


def _issue(now: Instant) -> str:
    subject = ca.CertificateSubject("n1", Role.WORKER, "c1")
    request = ca.signing_request(ca.new_key())
    return ca.issue(ROOT, request, subject, now=now, lifetime=Nanos(90 * DAY))


ROOT = ca.create_root(START)


def test_renewal_is_due_well_before_the_end():
    """At about two thirds of 90 days."""
    days = (renewal_time(_issue(START)) - START) / DAY
    assert 59 < days < 61


async def test_certificate_is_renewed_whenever_it_is_due(autojump_clock, monkeypatch):
    """In a year a certificate of 90 days is renewed six times, and never runs out."""
    monkeypatch.setattr(certificate, "CHECK", 3600.0)

    def now() -> Instant:
        return Instant(START + int((trio.current_time() - began) * SECOND))

    began = trio.current_time()
    held = [_issue(now())]

    async def renew() -> None:
        await trio.lowlevel.checkpoint()
        assert now() < ca.validity(held[-1])[1]
        held.append(_issue(now()))

    with trio.move_on_after(365 * 24 * 3600):
        await renew_when_due(lambda: held[-1], renew, now=now)
    assert len(held) == 1 + 6


async def test_why_a_certificate_is_not_renewed_is_logged_once(tmp_path, autojump_clock):
    """A node that was off for too long asks on until somebody looks at its log."""
    keeper = CertificateRenewer(
        Identity("n1", Role.WORKER, "c1", "key", _issue(START), ROOT.cert),
        IdentityFiles(tmp_path),
        notes=mock.Mock(**{"file.managers": ()}),
        port=mock.Mock(call_any=mock.AsyncMock(side_effect=Unavailable("it has expired"))),
        renewed=lambda: None,
        now=lambda: START,
        rng=random.Random(0),
    )
    with capture_logs() as logs, trio.move_on_after(3600):
        await keeper.renew()
    assert [entry["reason"] for entry in logs] == ["it has expired"]


def _keeper(
    folder: Path, role: Role, now: Instant, *, answer: object = None
) -> tuple[CertificateRenewer, mock.Mock]:
    port = mock.Mock(call_any=mock.AsyncMock(side_effect=[answer]))
    key = ca.new_key()
    subject = ca.CertificateSubject("n1", role, "c1")
    cert = ca.issue(ROOT, ca.signing_request(key), subject, now=START, lifetime=Nanos(90 * DAY))
    keeper = CertificateRenewer(
        Identity("n1", role, "c1", key.decode(), cert, ROOT.cert),
        IdentityFiles(folder),
        notes=mock.Mock(**{"file.managers": ()}),
        port=port,
        renewed=lambda: None,
        now=lambda: now,
        rng=mock.Mock(random=lambda: 0.5),
    )
    return keeper, port


@pytest.mark.parametrize(
    ("role", "size", "promoted", "calls_at"),
    [
        (Role.WORKER, 1000, False, 500 * certificate.SPREAD_PER_NODE),
        (Role.WORKER, 1000, True, 1),
        (Role.WORKER, 0, False, 0),
        (Role.MANAGER, 1000, False, 0),
    ],
)
async def test_workers_of_a_large_cluster_spread_their_calls_for_a_new_ca(
    role, size, promoted, calls_at, tmp_path, autojump_clock
):
    keeper, port = _keeper(tmp_path, role, START)
    new_ca, calls = Credentials(root="another"), []

    async def call_any(*_args, **_kwargs):
        calls.append(trio.current_time())
        await trio.sleep_forever()

    port.call_any = call_any
    keeper.set_desired(role, new_ca, size)
    with trio.move_on_after(3600):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keeper.update)
            await trio.sleep(1)
            keeper.set_desired(Role.MANAGER if promoted else role, new_ca, size)
    assert calls == [calls_at]


@pytest.mark.parametrize(
    ("role", "days", "renewed"),
    [(Role.MANAGER, 400, True), (Role.MANAGER, 80, False), (Role.WORKER, 400, False)],
)
def test_a_manager_signs_for_itself_once_its_certificate_has_expired(role, days, renewed, tmp_path):
    """After a winter without power no other manager has a certificate to do it with."""
    now = Instant(START + days * DAY)
    keeper, port = _keeper(tmp_path, role, now)
    cluster = Cluster(
        id="c1", spec=ClusterSpec(), root_ca=ROOT, tokens=JoinTokens(worker="", manager="")
    )
    keeper.certify_manager(cluster)
    assert port.reload.called is renewed
    if renewed:
        assert IdentityFiles(tmp_path).load() == keeper.identity
        assert ca.validity(keeper.identity.cert)[1] > now


async def test_a_certificate_that_begins_later_is_renewed_now(autojump_clock):
    """A manager whose clock was a year ahead gave it: by its dates it would be due in a year."""
    renewed = list[float]()

    async def renew() -> None:
        await trio.lowlevel.checkpoint()
        renewed.append(trio.current_time())

    with trio.move_on_after(50):
        await renew_when_due(lambda: _issue(Instant(START + 365 * DAY)), renew, now=lambda: START)
    assert len(renewed) == 1


async def test_a_new_certificate_that_is_over_is_not_taken(tmp_path, autojump_clock):
    """The clock of the manager that gave it stands in 1970: the present one counts longer."""
    answer = RenewResponse(cert=_issue(Instant(0)), role=Role.WORKER, ca=ROOT.cert)
    keeper, port = _keeper(tmp_path, Role.WORKER, START, answer=answer)
    before = keeper.identity
    with capture_logs() as logs, trio.move_on_after(0.1):
        await keeper.renew()
    assert keeper.identity == before
    assert not port.reload.called
    assert "clock" in logs[0]["reason"]


async def test_an_old_copy_of_a_disk_learns_that_its_node_lives(tmp_path):
    refusal = IdentityInUse("n1")
    keeper, port = _keeper(tmp_path, Role.WORKER, Instant(START + 100 * DAY))
    port.call_any.side_effect = CallRefused(
        ErrorResponse(code=refusal.code, message=refusal.message, advice=refusal.advice)
    )
    with pytest.raises(NodeRemoved, match=r"leave --force"):
        await keeper.renew()


@pytest.mark.parametrize("leader_answers", [True, False])
async def test_an_expired_certificate_is_renewed_by_a_leader_that_the_node_does_not_know(
    leader_answers, tmp_path, autojump_clock
):
    """If its address does not answer, the known ones are asked: one may lead to it."""
    now = Instant(START + 100 * DAY)
    keeper, port = _keeper(tmp_path, Role.WORKER, now)
    renewed = RenewResponse(cert=_issue(now), role=Role.WORKER, ca=ROOT.cert)

    def answer(addrs: object, request: object, **_: object) -> object:
        if isinstance(request, AddressesRequest):
            return AddressesResponse(peers=(Peer("m4", "10.0.0.4:2377"),))
        if (addrs == ["10.0.0.4:2377"]) is not leader_answers:
            raise ConnectionLost("nobody leads there")
        return renewed

    port.call_any.side_effect = answer
    with trio.move_on_after(60):
        await keeper.renew()
    assert keeper.identity.cert == renewed.cert
