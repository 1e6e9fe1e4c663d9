"""The dates that a manager with a wrong clock gives to others, and to a new CA."""

import pytest
from msgspec.structs import replace
from swarmlet.model.objects import Cluster, JoinTokens
from swarmlet.model.specs import CaConfig, ClusterSpec
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security import ca, ca_rotation, dates
from swarmlet.security.dates import CertificateDates

NOW = Instant(1_800_000_000 * SECOND)
DAY = 24 * 3600 * SECOND
LIFE = Nanos(90 * DAY)
OWN = CertificateDates.beginning(Instant(NOW - 10 * DAY), LIFE)
WRONG_CLOCKS = [0, NOW - 3650 * DAY, NOW - 365 * DAY, NOW + 365 * DAY, NOW + 3650 * DAY]


def test_correct_clock_issues_certificates_with_the_full_lifetime():
    assert dates.dates_to_sign(OWN, NOW, LIFE) == (NOW, NOW + LIFE, False)


@pytest.mark.parametrize("clock", WRONG_CLOCKS)
def test_certificate_from_a_wrong_clock_is_valid_now_and_unexpired_by_that_clock(clock):
    signed = dates.dates_to_sign(OWN, clock, LIFE)
    assert signed.has_begun(NOW)
    assert signed.end >= max(OWN.end, clock + LIFE)
    assert signed.provisional is signed.is_due(NOW) is (clock > NOW)


def test_node_with_a_clock_years_ahead_treats_no_valid_certificate_as_expired():
    own = dates.unconfirmed_dates(OWN, Instant(NOW + 3650 * DAY), LIFE)
    assert dates.expiry_cutoff(own, Instant(NOW + 3650 * DAY)) < NOW


@pytest.mark.parametrize("clock", WRONG_CLOCKS)
def test_a_ca_that_is_made_with_a_wrong_clock_is_valid_now(clock):
    """Clients of the API check its dates, and those of its cross certificate."""
    root, tokens = ca.create_root(NOW), JoinTokens(worker="", manager="")
    cluster = Cluster(id="c1", spec=ClusterSpec(), root_ca=root, tokens=tokens)
    spec = replace(cluster.spec, ca_config=CaConfig(force_rotate=1))
    successor = ca_rotation.apply_ca_config(cluster, spec, clock).next_ca
    for cert in (successor.cert, ca.cross_certify(root, successor, clock)):
        start, end = ca.validity(cert)
        assert start < NOW < NOW + 19 * 365 * DAY < end
