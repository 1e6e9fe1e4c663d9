"""Which certificates, keys and clocks a cluster accepts."""

from random import Random

import pytest
from msgspec.structs import replace
from swarmlet.errors import Damaged, InvalidInput
from swarmlet.model.objects import ApiClient, Cluster, Credentials, JoinTokens
from swarmlet.model.specs import ClusterSpec, EncryptionConfig, Role
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security import api_certificates, backups, ca, ca_rotation, dates
from swarmlet.security.identity import Identity, IdentityFiles
from swarmlet.security.keyring import Keyring, unlock_key_for

from tests.fakes.world import START, a_node

DAY = Nanos(24 * 3600 * SECOND)
ROOT, NEXT = ca.create_root(START), ca.create_root(START)
KEY = ca.new_key()
CLUSTER = Cluster(
    id="c1", spec=ClusterSpec(), root_ca=ROOT, tokens=JoinTokens(worker="", manager="")
)
CROSS_SIGNED = replace(NEXT, cross=ca.cross_certify(ROOT, NEXT, START))


def day(number):
    return Instant(START + number * DAY)


def certificate(role, root=ROOT):
    subject = ca.CertificateSubject("n1", role, "c1")
    return ca.issue(root, ca.signing_request(KEY), subject, now=START, lifetime=DAY)


def node_with(credentials):
    node = a_node("n1")
    return replace(node, description=replace(node.description, credentials=credentials))


@pytest.mark.parametrize(
    ("role", "root", "now", "is_accepted"),
    [
        (Role.MANAGER, ROOT, START, True),
        (Role.WORKER, ROOT, START, False),
        (Role.MANAGER, NEXT, START, False),
        (Role.MANAGER, ROOT, day(2), False),
    ],
    ids=["manager", "worker", "other-ca", "expired"],
)
def test_only_a_valid_manager_certificate_of_the_ca_proves_a_manager(role, root, now, is_accepted):
    assert ca.certifies_manager(ROOT.cert, certificate(role, root), now) is is_accepted


def test_the_certificate_of_an_api_client_is_no_node_certificate():
    request = ca.signing_request(KEY)
    cert = api_certificates.issue_client(CLUSTER, request, "ci", now=START, lifetime=DAY)
    with pytest.raises(InvalidInput, match="not that of a node"):
        ca.subject_of_pem(cert)


def test_an_api_client_is_authorized_until_it_expires_or_its_ca_is_replaced():
    roots = api_certificates.root_digests(CLUSTER)
    client = ApiClient(name="ci", serial="1", created_at=START, expires_at=day(1), roots=roots)
    assert api_certificates.is_authorized(client, CLUSTER, START)
    assert not api_certificates.is_authorized(client, CLUSTER, day(1))
    assert not api_certificates.is_authorized(client, replace(CLUSTER, root_ca=NEXT), START)


@pytest.mark.parametrize("successor", [NEXT, CROSS_SIGNED], ids=["first-step", "last-step"])
def test_a_ca_rotation_waits_for_every_node_that_has_not_left(successor):
    cluster = replace(CLUSTER, next_ca=successor)
    ready = node_with(ca_rotation.desired_credentials(cluster))

    def advance(other):
        return ca_rotation.advance(cluster, [ready, other], START, Random(1))

    assert advance(node_with(Credentials(root="earlier", cross="earlier"))) is None
    assert advance(replace(ready, description=None)) is None
    advanced = advance(node_with(Credentials()))
    assert advanced is not None
    assert advanced.root_ca == (successor if successor.cross else ROOT)


def test_a_manager_with_outdated_state_does_not_sign_its_own_certificate():
    rotating = replace(CLUSTER, next_ca=CROSS_SIGNED)
    before = ca_rotation.desired_credentials(CLUSTER)
    after = ca_rotation.desired_credentials(replace(CLUSTER, root_ca=CROSS_SIGNED))
    assert ca_rotation.may_sign_for_itself(CLUSTER, before)
    assert ca_rotation.may_sign_for_itself(rotating, before)
    assert not ca_rotation.may_sign_for_itself(CLUSTER, after)


@pytest.mark.parametrize(
    ("others", "agreed"),
    [([], None), ([0], 0), ([5], None), ([5, 5], 5), ([0, 5, 9], None)],
)
def test_the_agreed_time_needs_two_clocks_and_a_majority(others, agreed):
    expected = None if agreed is None else day(agreed)
    assert dates.agreed_time(START, [day(number) for number in others]) == expected


@pytest.mark.parametrize(
    ("issued", "created", "expected"), [(5, 5, True), (5, -5, False), (-5, 5, False)]
)
def test_a_clock_counts_as_reset_only_if_it_predates_certificate_and_cluster(
    issued, created, expected
):
    own = dates.CertificateDates(day(issued), day(90))
    assert dates.is_before_cluster(own, START, day(created)) is expected


@pytest.mark.parametrize(
    ("issued", "end", "now", "expected"),
    [(-9, -5, 1, True), (-9, 5, 1, False), (-9, 20, 30, False), (1, 5, 30, False)],
)
def test_a_renewed_certificate_counts_as_backdated_only_if_older_and_expired(
    issued, end, now, expected
):
    own = dates.CertificateDates(day(0), day(10))
    renewed = dates.CertificateDates(day(issued), day(end))
    assert dates.is_step_back(own, renewed, day(now)) is expected


def test_turning_autolock_off_drops_the_unlock_key():
    spec = ClusterSpec(encryption_config=EncryptionConfig(auto_lock_managers=False))
    assert unlock_key_for(spec, "SWMKEY-1-old") == ""


def test_the_key_of_a_demoted_manager_is_saved_without_the_keyring_password(tmp_path):
    identity = Identity("n1", Role.WORKER, "c1", KEY.decode(), certificate(Role.WORKER), ROOT.cert)
    IdentityFiles(tmp_path, lambda: ("password",)).save(identity)
    assert IdentityFiles(tmp_path).load() == identity


def test_an_emptied_keyring_is_refused_and_not_replaced(tmp_path):
    path = tmp_path / "raft.key"
    path.write_bytes(b"")
    with pytest.raises(Damaged):
        Keyring(path).open()
    assert path.read_bytes() == b""


def test_a_backup_that_ends_within_its_header_line_is_refused():
    with pytest.raises(InvalidInput, match="not a backup"):
        backups.read_header(b'{"swarmlet-backup": 1}')
