"""However a CA rotation is interrupted, nodes keep trusting each other and it finishes.

Nodes request certificates, receive and report them late, go down and come back. Leaders fail before
a step is committed. Operators begin another rotation, or revert one.
"""

from dataclasses import dataclass, field
from functools import cache
from random import Random

import pytest
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.model.objects import Cluster, Credentials, Node, NodeDescription
from swarmlet.model.specs import (
    Availability,
    CaConfig,
    ClusterSpec,
    NodeSpec,
    Platform,
    Resources,
    Role,
)
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security import ca, ca_rotation, tokens

NOW = Instant(1_800_000_000 * SECOND)
YEAR = Nanos(365 * 24 * 3600 * SECOND)
REQUEST = ca.signing_request(ca.new_key())
DESCRIPTION = NodeDescription(hostname="n", platform=Platform(), resources=Resources())
FIRST, BROUGHT = ca.create_root(NOW), ca.create_root(NOW)


@cache
def trusts(root: str, chain: str) -> bool:
    """Whether a certificate chain verifies against a root, as in TLS."""
    anchor = x509.load_pem_x509_certificate(root.encode())
    leaf, *others = x509.load_pem_x509_certificates(chain.encode())
    return _issued(leaf, anchor) or any(_issued(leaf, o) and _issued(o, anchor) for o in others)


def _issued(cert: x509.Certificate, by: x509.Certificate) -> bool:
    try:
        cert.verify_directly_issued_by(by)
    except (ValueError, InvalidSignature):
        return False
    return True


@dataclass
class Member:
    """A node's root and certificate, and a renewed pair that it has not saved yet."""

    held: tuple[str, str]
    answer: tuple[str, str] | None = None
    up: bool = True


@dataclass
class Swarm:
    """A model of a cluster: its replicated state and its nodes."""

    cluster: Cluster
    rng: Random = field(default_factory=lambda: Random(1))
    records: dict[str, Node] = field(default_factory=dict)
    members: dict[str, Member] = field(default_factory=dict)

    def certified(self) -> tuple[str, str]:
        """Issue a certificate now; returns the root to trust and the certificate chain."""
        subject = ca.CertificateSubject("n", Role.WORKER, "c")
        chain = ca.issue(self.cluster.issuer, REQUEST, subject, now=NOW, lifetime=YEAR)
        return self.cluster.root_ca.cert, chain

    def join(self, name: str) -> None:
        if name not in self.members:
            spec = NodeSpec(role=Role.WORKER, availability=Availability.ACTIVE)
            self.records[name] = Node(id=name, spec=spec, role=Role.WORKER)
            self.members[name] = Member(self.certified())

    def ask(self, name: str) -> None:
        member = self.members[name]
        if member.up and member.answer is None and self.due_for(name):
            member.answer = self.certified()

    def due_for(self, name: str) -> bool:
        return ca.credentials(*self.members[name].held) != ca_rotation.desired_credentials(
            self.cluster
        )

    def renew_anyway(self, name: str) -> None:
        """Renew a node's certificate as if it were about to expire."""
        member = self.members[name]
        member.answer = member.answer or (self.certified() if member.up else None)

    def save(self, name: str) -> None:
        member = self.members[name]
        member.held, member.answer = member.answer or member.held, None

    def say(self, name: str) -> None:
        if self.members[name].up:
            held = ca.credentials(*self.members[name].held)
            description = replace(DESCRIPTION, credentials=held)
            self.records[name] = replace(self.records[name], description=description)

    def obey(self, name: str) -> None:
        """Let a node renew, save and report its certificate, then let the leader advance."""
        for event in (Swarm.ask, Swarm.save, Swarm.say, Swarm.lead):
            event(self, name)

    def fall(self, name: str) -> None:
        self.members[name].up, self.members[name].answer = False, None

    def leave(self, name: str) -> None:
        """Remove a node for good, so that the rotation does not wait for it."""
        if name != "a" and self.members.pop(name).up:
            node = self.records[name]
            left = replace(node.description or DESCRIPTION, credentials=Credentials())
            self.records[name] = replace(node, description=left)
        elif name != "a":
            del self.records[name]  # it was down: an operator removes it

    def rise(self, name: str) -> None:
        self.members[name].up = True

    def lead(self, _name: str) -> None:
        """The leader takes the next step, if it is due."""
        changed = ca_rotation.advance(self.cluster, self.records.values(), NOW, self.rng)
        self.cluster = changed or self.cluster

    def rotate(self, _name: str) -> None:
        known = self.cluster.spec.ca_config or CaConfig()
        self._request(CaConfig(force_rotate=known.force_rotate + 1))

    def rotate_to_ours(self, _name: str) -> None:
        self._request(CaConfig(signing_ca_cert=BROUGHT.cert, signing_ca_key=BROUGHT.key))

    def take_back(self, _name: str) -> None:
        root = self.cluster.root_ca
        self._request(CaConfig(signing_ca_cert=root.cert, signing_ca_key=root.key))

    def _request(self, config: CaConfig) -> None:
        self.cluster = ca_rotation.apply_ca_config(self.cluster, ClusterSpec(ca_config=config), NOW)

    def check(self) -> None:
        for name, member in self.members.items():
            for other, peer in self.members.items():
                assert trusts(member.held[0], peer.held[1]), f"{name} does not trust {other}"
        assert tokens.parse(self.cluster.tokens.worker).digest == ca.digest(
            self.cluster.root_ca.cert
        )


EVENTS = (
    *(Swarm.join, Swarm.ask, Swarm.ask, Swarm.renew_anyway, Swarm.save, Swarm.save, Swarm.say),
    *(Swarm.say, Swarm.fall, Swarm.rise, Swarm.lead, Swarm.lead, *[Swarm.obey] * 8),
    *(Swarm.rotate, Swarm.rotate_to_ours, Swarm.take_back, Swarm.leave),
)
NAMES = ("a", "b", "c", "d")


def founded() -> Swarm:
    """Create a cluster of two nodes that have reported their certificates."""
    pair = tokens.new_pair(ca.digest(FIRST.cert), Random(2))
    swarm = Swarm(Cluster(id="c", spec=ClusterSpec(), root_ca=FIRST, tokens=pair))
    for name in NAMES[:2]:
        swarm.join(name)
        swarm.say(name)
    return swarm


def settle(swarm: Swarm) -> None:
    """Start all nodes, and run enough rounds of renewals to finish a rotation."""
    for _ in range(4):
        for name in swarm.members:
            for event in (Swarm.rise, Swarm.save, Swarm.ask, Swarm.save, Swarm.say):
                event(swarm, name)
                swarm.check()
        swarm.lead("")
        swarm.check()


@given(st.lists(st.tuples(st.sampled_from(EVENTS), st.sampled_from(NAMES)), max_size=60))
def test_nodes_trust_each_other_at_every_step_and_the_rotation_ends(story):
    """Whatever happens in whatever order."""
    swarm = founded()
    for event, name in story:
        if name in swarm.members or event is Swarm.join:
            event(swarm, name)
            swarm.check()
    settle(swarm)
    assert swarm.cluster.next_ca is None
    assert not any(swarm.due_for(name) for name in swarm.members)


@pytest.mark.parametrize("late", [lambda s: s.fall("b"), lambda s: s.join("c")])
def test_a_rotation_waits_for_nodes_that_are_down_or_never_reported(late):
    """It waits without a limit, since those nodes would be locked out for good."""
    swarm = founded()
    before = swarm.cluster
    late(swarm)
    swarm.rotate("")
    for _ in range(5):
        swarm.obey("a")
        if swarm.members["b"].up:
            swarm.obey("b")
    assert swarm.cluster.next_ca is not None
    assert swarm.cluster.root_ca == before.root_ca


@pytest.mark.parametrize("rotate", [Swarm.rotate, Swarm.rotate_to_ours])
def test_a_rotation_replaces_the_root_the_tokens_and_every_certificate(rotate):
    """Certificates of the old CA are no longer trusted afterwards."""
    swarm = founded()
    before, old = swarm.cluster, swarm.certified()
    rotate(swarm, "")
    settle(swarm)
    after = swarm.cluster
    assert after.root_ca.cert != before.root_ca.cert
    assert (after.root_ca.cert == BROUGHT.cert) is (rotate is Swarm.rotate_to_ours)
    assert after.tokens.worker != before.tokens.worker
    assert not trusts(after.root_ca.cert, old[1])
