"""A client's certificate is a problem around its expiry, unless it was issued as short-lived."""

from types import SimpleNamespace

import pytest
from swarmlet.control.problems.clients import client_problems
from swarmlet.model.objects import ApiClient
from swarmlet.runtime.clock import SECOND

DAY = 24 * 3600 * SECOND


@pytest.mark.parametrize(
    ("life", "age", "end"),
    [
        (90, 60, ""),
        (90, 70, "expires soon"),
        (90, 91, "has expired"),
        (90, 120, ""),
        (365, 330, ""),
        (365, 340, "expires soon"),
        (7, 1, ""),
        (7, 6, "expires soon"),
        (0.5, 0, ""),
        (0.5, 0.49, ""),
    ],
)
def test_a_client_certificate_is_a_problem_only_around_its_expiry(life, age, end):
    client = ApiClient(name="ci", serial="1", created_at=0, expires_at=int(life * DAY), roots=())
    view = SimpleNamespace(cluster=SimpleNamespace(api_clients=(client,)))
    titles = [problem.title for problem in client_problems(view, int(age * DAY))]
    assert titles == [f"the certificate of client ci {end}"] * bool(end)
