"""``notify`` refuses wrong arguments itself."""

import pytest

URL = "https://hooks.example.com/s3cret"


@pytest.mark.parametrize(
    "words",
    [
        ("add", "hooks.example.com/s3cret"),
        ("add", URL, "--heartbeat", "--form", "slack"),
        ("add", URL, "--file", "url"),
        ("rm", URL),
        ("test", URL),
        ("silence", "--for", "soon"),
        ("silence", "--node", "a", "--stack", "b"),
    ],
)
def test_a_mistake_sends_nothing_and_does_not_repeat_the_url(cli, api, words):
    result = cli("notify", *words)
    assert (result.status, api.requests, "s3cret" in result.err) == (2, [], False)
