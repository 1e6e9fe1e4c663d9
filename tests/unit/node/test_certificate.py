"""Renewal of node certificates, also with wrong clocks and failing disks."""

import errno
import os
import random
from pathlib import Path
from unittest import mock

import pytest
import trio
import trio.testing
from msgspec.structs import replace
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

from tests.logs import capture_logs

START = Instant(1_800_000_000 * SECOND)
DAY = Nanos(24 * 3600 * SECOND)


def _issue(now: Instant) -> str:
    subject = ca.CertificateSubject("n1", Role.WORKER, "c1")
    request = ca.signing_request(ca.new_key())
    return ca.issue(ROOT, request, subject, now=now, lifetime=Nanos(90 * DAY))


ROOT = ca.create_root(START)


def test_renewal_is_due_at_two_thirds_of_the_lifetime():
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


async def test_repeated_renewal_error_is_logged_once(tmp_path, autojump_clock):
    renewer = CertificateRenewer(
        Identity("n1", Role.WORKER, "c1", "key", _issue(START), ROOT.cert),
        IdentityFiles(tmp_path),
        node_file=mock.Mock(**{"file.managers": ()}),
        transport=mock.Mock(call_any=mock.AsyncMock(side_effect=Unavailable("it has expired"))),
        renewed=lambda: None,
        now=lambda: START,
        rng=random.Random(0),
    )
    with capture_logs() as logs, trio.move_on_after(3600):
        await renewer.renew()
    assert [entry["reason"] for entry in logs] == ["it has expired"]


def _renewer(
    folder: Path,
    role: Role,
    now: Instant | WallClock,
    *,
    answer: object = None,
    last_leader: LastLeader | None = None,
) -> tuple[CertificateRenewer, mock.Mock]:
    transport = mock.Mock(call_any=mock.AsyncMock(side_effect=[answer]))
    key = ca.new_key()
    subject = ca.CertificateSubject("n1", role, "c1")
    cert = ca.issue(ROOT, ca.signing_request(key), subject, now=START, lifetime=Nanos(90 * DAY))
    renewer = CertificateRenewer(
        Identity("n1", role, "c1", key.decode(), cert, ROOT.cert),
        IdentityFiles(folder),
        node_file=mock.Mock(last_leader=last_leader or LastLeader(), **{"file.managers": ()}),
        transport=transport,
        renewed=lambda: None,
        now=now if callable(now) else lambda: now,
        rng=mock.Mock(random=lambda: 0.5),
    )
    return renewer, transport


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
    renewer, transport = _renewer(tmp_path, role, START)
    new_ca, calls = Credentials(root="another"), []

    async def call_any(*_args, **_kwargs):
        calls.append(trio.current_time())
        await trio.sleep_forever()

    transport.call_any = call_any
    renewer.set_desired(role, new_ca, size)
    with trio.move_on_after(3600):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renewer.update)
            await trio.sleep(1)
            renewer.set_desired(Role.MANAGER if promoted else role, new_ca, size)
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


def _manager(
    transport: mock.Mock, others: list[int | None], cluster: Cluster = CLUSTER
) -> mock.Mock:
    """A mock manager whose peers' clocks show the days ``others``; None does not answer."""

    async def call(node: Peer, _method: object, _request: object) -> CheckResponse:
        if (day := others[int(node.id)]) is None:
            await trio.sleep_forever()
        return CheckResponse(check=NodeCheck(ended=_day(day)))

    transport.nodes.call = call
    peers = [Peer("n1", "here"), *(Peer(str(i), "there") for i in range(len(others)))]
    manager = mock.Mock(addresses=mock.AsyncMock(return_value=peers), proposer=mock.AsyncMock())
    nodes = [mock.Mock(id=peer.id) for peer in peers]
    manager.node_id = "n1"
    manager.replica.view = mock.Mock(cluster=cluster, nodes=lambda: nodes)
    return manager


def _days(renewer: CertificateRenewer) -> tuple[float, float, bool]:
    issued, end, provisional = renewer.own_dates()
    return (issued - START) / DAY, (end - START) / DAY, provisional


KEPT = (0, 90, False)
IN_1970 = -START // DAY


@pytest.mark.parametrize(
    ("own_day", "others", "dates"),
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
    own_day, others, dates, tmp_path, autojump_clock
):
    """Numbers are days since the issue of the manager's 90-day certificate."""
    renewer, transport = _renewer(tmp_path, Role.MANAGER, _day(own_day))
    await renewer.certify_manager(_manager(transport, others))
    assert _days(renewer) == dates
    assert IdentityFiles(tmp_path).load() == (None if dates == KEPT else renewer.identity)


async def test_a_node_whose_join_failed_does_not_have_to_confirm_the_time(tmp_path, autojump_clock):
    """Such a node never answers, and wrong dates on the only manager would block all joins."""
    renewer, transport = _renewer(tmp_path, Role.MANAGER, _day(400))
    manager = _manager(transport, [None])
    manager.replica.view.nodes()[1].description = None
    await renewer.certify_manager(manager)
    assert _days(renewer) == (400, 490, False)


async def test_worker_does_not_sign_its_own_certificate(tmp_path):
    """A demoted manager briefly keeps the CA's key."""
    renewer, transport = _renewer(tmp_path, Role.WORKER, _day(400))
    await renewer.certify_manager(_manager(transport, [400]))
    assert _days(renewer) == KEPT


@pytest.mark.parametrize(("others", "provisional"), [([0], True), ([365], False), ([], False)])
async def test_certificate_dated_by_a_fast_clock_is_replaced_once_the_clock_is_correct(
    others, provisional, tmp_path
):
    today = [365]
    renewer, transport = _renewer(tmp_path, Role.MANAGER, lambda: _day(today[0]))
    await renewer.certify_manager(_manager(transport, others))
    assert _days(renewer)[1:] == (455, provisional)
    today[0] = 1
    await renewer.certify_manager(_manager(transport, [1] * len(others)))
    assert _days(renewer) == (1, 91, False)


async def test_a_clock_that_predates_the_cluster_is_trusted_for_certificates_after_a_day(
    tmp_path, autojump_clock
):
    renewer, transport = _renewer(tmp_path, Role.MANAGER, _day(-365))
    manager = _manager(transport, [-365])
    for dates in (KEPT, KEPT, (-365, -275, False)):
        await renewer.certify_manager(manager)
        assert _days(renewer) == dates
        await trio.sleep(13 * 3600)


async def test_lagging_replica_is_not_mistaken_for_a_single_node_cluster(tmp_path):
    renewer, transport = _renewer(tmp_path, Role.MANAGER, _day(365))
    manager = _manager(transport, [])
    manager.proposer.barrier.side_effect = Unavailable("no quorum")
    await renewer.certify_manager(manager)
    assert _days(renewer) == (0, 455, True)


async def test_a_manager_does_not_sign_with_a_ca_that_was_replaced(tmp_path):
    """A replica shows the replaced CA while it catches up."""
    renewer, transport = _renewer(tmp_path, Role.MANAGER, _day(365))
    new = ca.create_root(START)
    new = replace(new, cross=ca.cross_certify(ROOT, new, START))
    renewer.identity = replace(
        renewer.identity, cert=renewer.identity.cert + new.cross, ca=new.cert
    )
    await renewer.certify_manager(_manager(transport, [365]))
    assert _days(renewer) == KEPT
    await renewer.certify_manager(_manager(transport, [365], replace(CLUSTER, root_ca=new)))
    assert _days(renewer) == (365, 455, False)


@pytest.mark.parametrize("has_state", [True, False])
async def test_a_manager_asks_others_for_a_certificate_only_if_it_cannot_sign(
    has_state, tmp_path, autojump_clock
):
    answer = RenewResponse(cert=_issue(_day(1)), role=Role.MANAGER, ca=ROOT.cert)
    renewer, transport = _renewer(tmp_path, Role.MANAGER, _day(-365), answer=answer)
    manager = _manager(transport, [0], CLUSTER if has_state else None)
    with trio.move_on_after(100):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renewer.run)
            while True:
                await trio.sleep(certificate.CHECK)
                await renewer.certify_manager(manager)
    assert _days(renewer) == (KEPT if has_state else (1, 91, False))


async def test_node_with_a_fast_clock_accepts_a_correctly_dated_certificate(
    tmp_path, autojump_clock
):
    """Otherwise the node could not be promoted, and would block a CA rotation."""
    answer = RenewResponse(cert=_issue(_day(1)), role=Role.WORKER, ca=ROOT.cert)
    renewer, transport = _renewer(tmp_path, Role.WORKER, _day(3650))
    transport.call_any.side_effect = [AddressesResponse(), answer]
    with trio.move_on_after(0.1):
        await renewer.renew()
    assert renewer.identity.cert == answer.cert


class Crash(BaseException):
    """Simulates a crash of the daemon."""


def _fail_at_sync(monkeypatch: pytest.MonkeyPatch, step: int, error: BaseException) -> None:
    """Fail one of the four fsyncs that save an identity (two files, each with its directory)."""
    outcomes = [None] * step + [error] + [None] * 4
    monkeypatch.setattr(durable.os, "fsync", mock.Mock(side_effect=outcomes))


def _renewing_worker(folder: Path) -> CertificateRenewer:
    renewer, transport = _renewer(folder, Role.WORKER, _day(61))
    renewer.save()

    def sign(_addrs: object, request: RenewRequest, **_: object) -> RenewResponse:
        subject = ca.CertificateSubject("n1", Role.WORKER, "c1")
        cert = ca.issue(ROOT, request.csr, subject, now=_day(61), lifetime=Nanos(90 * DAY))
        return RenewResponse(cert=cert, role=Role.WORKER, ca=ROOT.cert)

    transport.call_any.side_effect = sign
    return renewer


async def test_a_renewal_that_keeps_failing_is_a_problem_until_it_succeeds(
    tmp_path, autojump_clock
):
    renewer = _renewing_worker(tmp_path)
    call = renewer._transport.call_any
    sign, call.side_effect = call.side_effect, Unavailable("no manager signs")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(renewer.renew)
        await trio.sleep(2)
        assert renewer.problem == ""
        await trio.sleep(20)
        assert renewer.problem == "no manager signs"
        call.side_effect = sign
    assert renewer.problem == ""


FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("step", range(4))
async def test_a_worker_with_a_full_disk_keeps_its_certificate_and_tries_again(
    step, tmp_path, monkeypatch, autojump_clock
):
    renewer = _renewing_worker(tmp_path)
    _fail_at_sync(monkeypatch, step, FULL)
    with capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renewer.renew)
            await trio.testing.wait_all_tasks_blocked()
            assert _days(renewer) == KEPT
    assert "No space left" in logs[0]["reason"]
    assert _days(renewer) == (61, 151, False)
    assert IdentityFiles(tmp_path).load() == renewer.identity


@pytest.mark.parametrize("step", range(4))
async def test_a_crash_during_a_renewal_leaves_a_key_with_its_certificate(
    step, tmp_path, monkeypatch
):
    renewer = _renewing_worker(tmp_path)
    _fail_at_sync(monkeypatch, step, Crash())
    with pytest.raises(Crash):
        await renewer.renew()
    loaded = IdentityFiles(tmp_path).load()  # load() checks that key and certificate match
    assert CertificateDates.of(loaded.cert).issued == _day(61 if step == 3 else 0)


async def test_manager_with_a_full_disk_retries_signing_its_own_certificate(tmp_path, monkeypatch):
    renewer, transport = _renewer(tmp_path, Role.MANAGER, _day(61))
    _fail_at_sync(monkeypatch, 0, FULL)
    for dates in (KEPT, (61, 151, False)):
        await renewer.certify_manager(_manager(transport, [61]))
        assert _days(renewer) == dates


async def test_certificate_that_is_not_valid_yet_is_renewed_at_once(autojump_clock):
    """A manager whose clock was a year ahead issued the certificate."""
    renewed = list[float]()

    async def renew() -> None:
        await trio.lowlevel.checkpoint()
        renewed.append(trio.current_time())

    with trio.move_on_after(50):
        await renew_when_due(lambda: _issue(Instant(START + 365 * DAY)), renew, now=lambda: START)
    assert len(renewed) == 1


async def test_renewal_refuses_an_already_expired_certificate(tmp_path, autojump_clock):
    """The issuing manager's clock shows 1970, so the current certificate lasts longer."""
    answer = RenewResponse(cert=_issue(Instant(0)), role=Role.WORKER, ca=ROOT.cert)
    renewer, transport = _renewer(tmp_path, Role.WORKER, START, answer=answer)
    before = renewer.identity
    with capture_logs() as logs, trio.move_on_after(0.1):
        await renewer.renew()
    assert renewer.identity == before
    assert not transport.reload.called
    assert "clock" in logs[0]["reason"]


async def test_renewal_on_a_cloned_node_raises_node_removed(tmp_path):
    refusal = IdentityInUse("n1")
    renewer, transport = _renewer(tmp_path, Role.WORKER, Instant(START + 100 * DAY))
    transport.call_any.side_effect = CallRefused(
        ErrorResponse(code=refusal.code, message=refusal.message, advice=refusal.advice)
    )
    with pytest.raises(NodeRemoved, match=r"leave --force"):
        await renewer.renew()


@pytest.mark.parametrize("leader_answers", [True, False])
async def test_expired_certificate_is_renewed_by_a_leader_at_a_new_address(
    leader_answers, tmp_path, autojump_clock
):
    """If the leader's address does not answer, the known managers are tried."""
    now = Instant(START + 100 * DAY)
    renewer, transport = _renewer(tmp_path, Role.WORKER, now)
    renewed = RenewResponse(cert=_issue(now), role=Role.WORKER, ca=ROOT.cert)

    def answer(addrs: object, request: object, **_: object) -> object:
        if isinstance(request, AddressesRequest):
            return AddressesResponse(peers=(Peer("m4", "10.0.0.4:2377"),))
        if (addrs == ["10.0.0.4:2377"]) is not leader_answers:
            raise ConnectionLost("nobody leads there")
        return renewed

    transport.call_any.side_effect = answer
    with trio.move_on_after(60):
        await renewer.renew()
    assert renewer.identity.cert == renewed.cert


@pytest.mark.parametrize(
    ("epoch", "compared", "role"),
    [("e1", False, Role.MANAGER), ("e1", True, Role.WORKER), ("", False, Role.WORKER)],
)
async def test_renewal_is_accepted_only_from_a_manager_that_ruled_out_a_rollback(
    epoch, compared, role, tmp_path, autojump_clock
):
    """A manager with an old disk must not demote this one by issuing a worker certificate."""
    last_leader = LastLeader()
    last_leader.record(LeaderPosition(epoch=epoch, index=9))
    renewer, transport = _renewer(tmp_path, Role.MANAGER, START, last_leader=last_leader)
    answer = RenewResponse(cert=_issue(START), role=Role.WORKER, ca=ROOT.cert, compared=compared)
    transport.call_any = mock.AsyncMock(return_value=answer)
    with trio.move_on_after(60):
        await renewer.renew()
    assert renewer.identity.role is role
    assert transport.call_any.await_args.args[1].position == last_leader.position


@pytest.mark.parametrize("old", Role)
@pytest.mark.parametrize("new", Role)
async def test_only_a_demotion_keeps_a_copy_of_the_former_certificate(tmp_path, old, new):
    def sign(_addrs: object, request: RenewRequest, **_: object) -> RenewResponse:
        subject = ca.CertificateSubject("n1", new, "c1")
        cert = ca.issue(ROOT, request.csr, subject, now=_day(61), lifetime=Nanos(90 * DAY))
        return RenewResponse(cert=cert, role=new, ca=ROOT.cert)

    renewer, transport = _renewer(tmp_path, old, _day(61))
    renewer.save()
    transport.call_any.side_effect = sign
    before, kept = renewer.identity, []
    renewer.before_demotion = lambda: kept.append(IdentityFiles(tmp_path).load())
    await renewer.renew()
    assert kept == ([before] if (old, new) == (Role.MANAGER, Role.WORKER) else [])


async def test_a_clone_whose_identity_is_in_use_stops_requesting_a_certificate(
    tmp_path, autojump_clock
):
    refusal = CallRefused(ErrorResponse(code=IdentityInUse.code, message="another machine has it"))
    renewer, transport = _renewer(tmp_path, Role.WORKER, _day(61))
    transport.call_any.side_effect = refusal
    with (
        trio.fail_after(3600),
        pytest.raises(NodeRemoved, match="another machine has it"),
    ):
        await renewer.renew()
