"""Certificates are renewed before they end."""

import errno
import os
import random
from pathlib import Path
from unittest import mock

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from structlog.testing import capture_logs
from swarmlet.agent.last_leader import LastLeader
from swarmlet.agent.session import NodeRemoved
from swarmlet.errors import IdentityInUse, Unavailable
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.lineage import LeaderPosition
from swarmlet.model.objects import Cluster, Credentials, JoinTokens
from swarmlet.model.specs import ClusterSpec, Role
from swarmlet.node import certificate
from swarmlet.node.certificate import CertificateRenewer, renew_when_due
from swarmlet.rpc.calls import (
    AddressesRequest,
    AddressesResponse,
    CallRefused,
    CheckResponse,
    ErrorResponse,
    RenewRequest,
    RenewResponse,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.rpc.core.messages import Peer
from swarmlet.runtime import durable
from swarmlet.runtime.clock import SECOND, Instant, Nanos, WallClock
from swarmlet.security import ca
from swarmlet.security.dates import CertificateDates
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
    valid = CertificateDates.of(_issue(START))
    assert not valid.is_due(Instant(START + 59 * DAY))
    assert valid.is_due(Instant(START + 61 * DAY))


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
    folder: Path,
    role: Role,
    now: Instant | WallClock,
    *,
    answer: object = None,
    last_leader: LastLeader | None = None,
) -> tuple[CertificateRenewer, mock.Mock]:
    port = mock.Mock(call_any=mock.AsyncMock(side_effect=[answer]))
    key = ca.new_key()
    subject = ca.CertificateSubject("n1", role, "c1")
    cert = ca.issue(ROOT, ca.signing_request(key), subject, now=START, lifetime=Nanos(90 * DAY))
    keeper = CertificateRenewer(
        Identity("n1", role, "c1", key.decode(), cert, ROOT.cert),
        IdentityFiles(folder),
        notes=mock.Mock(last_leader=last_leader or LastLeader(), **{"file.managers": ()}),
        port=port,
        renewed=lambda: None,
        now=now if callable(now) else lambda: now,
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


CLUSTER = Cluster(
    id="c1",
    created_at=START,
    spec=ClusterSpec(),
    root_ca=ROOT,
    tokens=JoinTokens(worker="", manager=""),
)


def _day(number: int) -> Instant:
    return Instant(START + number * DAY)


def _manager(port: mock.Mock, others: list[int | None], cluster: Cluster = CLUSTER) -> mock.Mock:
    """A manager beside nodes whose clocks show these days; one with None does not answer."""

    async def call(node: Peer, _method: object, _request: object) -> CheckResponse:
        if (day := others[int(node.id)]) is None:
            await trio.sleep_forever()
        return CheckResponse(check=NodeCheck(ended=_day(day)))

    port.nodes.call = call
    peers = [Peer("n1", "here"), *(Peer(str(i), "there") for i in range(len(others)))]
    manager = mock.Mock(addresses=mock.AsyncMock(return_value=peers), proposer=mock.AsyncMock())
    nodes = [mock.Mock(id=peer.id) for peer in peers]
    manager.node_id = "n1"
    manager.replica.view = mock.Mock(cluster=cluster, nodes=lambda: nodes)
    return manager


def _days(keeper: CertificateRenewer) -> tuple[float, float, bool]:
    issued, end, provisional = keeper.own_dates()
    return (issued - START) / DAY, (end - START) / DAY, provisional


KEPT = (0, 90, False)
IN_1970 = -START // DAY


@pytest.mark.parametrize(
    ("own", "others", "dates"),
    [
        pytest.param(59, [59], KEPT, id="not-due"),
        pytest.param(61, [61], (61, 151, False), id="due"),
        pytest.param(400, [400, None], (400, 490, False), id="off-for-months"),
        pytest.param(400, [], (400, 490, False), id="off-for-months-only-node"),
        pytest.param(400, [None], (0, 490, True), id="off-for-months-or-ahead"),
        pytest.param(365, [0], (0, 455, True), id="ahead-of-its-only-worker"),
        pytest.param(70, [0], (0, 160, True), id="a-little-ahead"),
        pytest.param(3650, [0, 0], KEPT, id="ahead-of-two"),
        pytest.param(3650, [3650, 0, 0, 0], KEPT, id="two-ahead-of-three"),
        pytest.param(365, [365, 0], (0, 455, True), id="two-ahead-of-one"),
        pytest.param(61, [61, IN_1970], (61, 151, False), id="due-beside-a-node-in-1970"),
        pytest.param(-365, [0], KEPT, id="behind"),
        pytest.param(-365, [None], KEPT, id="behind-and-nobody-answers"),
        pytest.param(-365, [], KEPT, id="behind-only-node"),
        pytest.param(IN_1970, [IN_1970] * 2, KEPT, id="all-in-1970"),
        pytest.param(IN_1970, [70, 70], (70, 160, False), id="in-1970-when-it-is-due"),
    ],
)
async def test_a_manager_dates_its_certificate_by_the_clocks_that_agree(
    own, others, dates, tmp_path, autojump_clock
):
    """Numbers are days from the issue of its certificate of 90 days."""
    keeper, port = _keeper(tmp_path, Role.MANAGER, _day(own))
    await keeper.certify_manager(_manager(port, others))
    assert _days(keeper) == dates
    assert IdentityFiles(tmp_path).load() == (None if dates == KEPT else keeper.identity)


async def test_a_node_whose_join_failed_does_not_have_to_confirm_the_time(tmp_path, autojump_clock):
    """It never answers. Wrong dates of the only manager would refuse every later join."""
    keeper, port = _keeper(tmp_path, Role.MANAGER, _day(400))
    manager = _manager(port, [None])
    manager.replica.view.nodes()[1].description = None
    await keeper.certify_manager(manager)
    assert _days(keeper) == (400, 490, False)


async def test_a_worker_does_not_sign_for_itself(tmp_path):
    """A demoted manager has the key of the CA for a moment longer."""
    keeper, port = _keeper(tmp_path, Role.WORKER, _day(400))
    await keeper.certify_manager(_manager(port, [400]))
    assert _days(keeper) == KEPT


@pytest.mark.parametrize(("others", "provisional"), [([0], True), ([365], False), ([], False)])
async def test_dates_from_a_clock_that_was_ahead_are_replaced_when_it_is_right(
    others, provisional, tmp_path
):
    today = [365]
    keeper, port = _keeper(tmp_path, Role.MANAGER, lambda: _day(today[0]))
    await keeper.certify_manager(_manager(port, others))
    assert _days(keeper)[1:] == (455, provisional)
    today[0] = 1
    await keeper.certify_manager(_manager(port, [1] * len(others)))
    assert _days(keeper) == (1, 91, False)


async def test_a_cluster_that_was_created_in_the_future_gets_right_dates_after_a_day(
    tmp_path, autojump_clock
):
    keeper, port = _keeper(tmp_path, Role.MANAGER, _day(-365))
    manager = _manager(port, [-365])
    for dates in (KEPT, KEPT, (-365, -275, False)):
        await keeper.certify_manager(manager)
        assert _days(keeper) == dates
        await trio.sleep(13 * 3600)


async def test_a_replica_that_catches_up_is_not_taken_for_a_cluster_of_one_node(tmp_path):
    keeper, port = _keeper(tmp_path, Role.MANAGER, _day(365))
    manager = _manager(port, [])
    manager.proposer.barrier.side_effect = Unavailable("no quorum")
    await keeper.certify_manager(manager)
    assert _days(keeper) == (0, 455, True)


async def test_a_manager_does_not_sign_with_a_ca_that_was_replaced(tmp_path):
    """Its replica shows that one while it catches up."""
    keeper, port = _keeper(tmp_path, Role.MANAGER, _day(365))
    new = ca.create_root(START)
    new = replace(new, cross=ca.cross_certify(ROOT, new, START))
    keeper.identity = replace(keeper.identity, cert=keeper.identity.cert + new.cross, ca=new.cert)
    await keeper.certify_manager(_manager(port, [365]))
    assert _days(keeper) == KEPT
    await keeper.certify_manager(_manager(port, [365], replace(CLUSTER, root_ca=new)))
    assert _days(keeper) == (365, 455, False)


@pytest.mark.parametrize("has_state", [True, False])
async def test_a_manager_asks_others_for_a_certificate_only_if_it_cannot_sign(
    has_state, tmp_path, autojump_clock
):
    answer = RenewResponse(cert=_issue(_day(1)), role=Role.MANAGER, ca=ROOT.cert)
    keeper, port = _keeper(tmp_path, Role.MANAGER, _day(-365), answer=answer)
    manager = _manager(port, [0], CLUSTER if has_state else None)
    with trio.move_on_after(100):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keeper.run)
            while True:
                await trio.sleep(certificate.CHECK)
                await keeper.certify_manager(manager)
    assert _days(keeper) == (KEPT if has_state else (1, 91, False))


async def test_a_node_whose_clock_is_ahead_takes_a_right_certificate(tmp_path, autojump_clock):
    """Else it could not be promoted, and would hold up a rotation of the CA."""
    answer = RenewResponse(cert=_issue(_day(1)), role=Role.WORKER, ca=ROOT.cert)
    keeper, port = _keeper(tmp_path, Role.WORKER, _day(3650))
    port.call_any.side_effect = [AddressesResponse(), answer]
    with trio.move_on_after(0.1):
        await keeper.renew()
    assert keeper.identity.cert == answer.cert


class Crash(BaseException):
    """The daemon ends here."""


def _fail_at_sync(monkeypatch: pytest.MonkeyPatch, step: int, error: BaseException) -> None:
    """Saving an identity syncs four times: each of two files, and then its directory."""
    outcomes = [None] * step + [error] + [None] * 4
    monkeypatch.setattr(durable.os, "fsync", mock.Mock(side_effect=outcomes))


def _renewing_worker(folder: Path) -> CertificateRenewer:
    keeper, port = _keeper(folder, Role.WORKER, _day(61))
    keeper.save()

    def sign(_addrs: object, request: RenewRequest, **_: object) -> RenewResponse:
        subject = ca.CertificateSubject("n1", Role.WORKER, "c1")
        cert = ca.issue(ROOT, request.csr, subject, now=_day(61), lifetime=Nanos(90 * DAY))
        return RenewResponse(cert=cert, role=Role.WORKER, ca=ROOT.cert)

    port.call_any.side_effect = sign
    return keeper


FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("step", range(4))
async def test_a_worker_with_a_full_disk_keeps_its_certificate_and_tries_again(
    step, tmp_path, monkeypatch, autojump_clock
):
    keeper = _renewing_worker(tmp_path)
    _fail_at_sync(monkeypatch, step, FULL)
    with capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keeper.renew)
            await trio.testing.wait_all_tasks_blocked()
            assert _days(keeper) == KEPT
    assert "No space left" in logs[0]["reason"]
    assert _days(keeper) == (61, 151, False)
    assert IdentityFiles(tmp_path).load() == keeper.identity


@pytest.mark.parametrize("step", range(4))
async def test_a_crash_during_a_renewal_leaves_a_key_with_its_certificate(
    step, tmp_path, monkeypatch
):
    keeper = _renewing_worker(tmp_path)
    _fail_at_sync(monkeypatch, step, Crash())
    with pytest.raises(Crash):
        await keeper.renew()
    loaded = IdentityFiles(tmp_path).load()  # which compares the two
    assert CertificateDates.of(loaded.cert).issued == _day(61 if step == 3 else 0)


async def test_a_manager_with_a_full_disk_signs_for_itself_later(tmp_path, monkeypatch):
    keeper, port = _keeper(tmp_path, Role.MANAGER, _day(61))
    _fail_at_sync(monkeypatch, 0, FULL)
    for dates in (KEPT, (61, 151, False)):
        await keeper.certify_manager(_manager(port, [61]))
        assert _days(keeper) == dates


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


@pytest.mark.parametrize(
    ("epoch", "compared", "role"),
    [("e1", False, Role.MANAGER), ("e1", True, Role.WORKER), ("", False, Role.WORKER)],
)
async def test_a_node_that_knows_an_epoch_takes_a_certificate_only_from_a_manager_that_compared_it(
    epoch, compared, role, tmp_path, autojump_clock
):
    """A worker's certificate from a manager on an old disk would demote a true manager."""
    last_leader = LastLeader()
    last_leader.record(LeaderPosition(epoch=epoch, index=9))
    keeper, port = _keeper(tmp_path, Role.MANAGER, START, last_leader=last_leader)
    answer = RenewResponse(cert=_issue(START), role=Role.WORKER, ca=ROOT.cert, compared=compared)
    port.call_any = mock.AsyncMock(return_value=answer)
    with trio.move_on_after(60):
        await keeper.renew()
    assert keeper.identity.role is role
    assert port.call_any.await_args.args[1].position == last_leader.position
