"""Header values in options, and the note about the headers of trusted proxies."""

import pytest
from swarmlet.model.https.options import RESPONSE_HEADERS

from tests.commands.https.routes import CREATE, stored_labels

ROBOTS = "noindex, max-snippet: 20"


@pytest.mark.parametrize(
    "options",
    [
        (
            "--route=a.test,port=1",
            f"--http-response-headers=X-A: {ROBOTS}",
            "--http-response-headers=X-B:维护",
        ),
        ("--route=a.test,port=1", f"--http-response-headers=X-A: {ROBOTS}, X-B: 维护"),
        (f'--route=a.test,port=1,"response-headers=X-A: {ROBOTS}",response-headers=X-B: 维护',),
    ],
)
def test_header_values_in_options_keep_their_commas(cluster, options):
    cluster.ok(*CREATE.split(), "web", *options, "x")
    label = stored_labels(cluster)["response-headers"]
    assert RESPONSE_HEADERS.parse(label) == {"x-a": ROBOTS, "x-b": "维护"}


def test_trusting_a_proxy_suggests_http_trusted_headers_until_that_option_is_set(shop):
    assert "--http-trusted-headers" in shop.run("update --http-trusted-proxies 192.0.2.1").err
    shop.run("update --http-trusted-headers none")
    assert "--http-trusted-headers" not in shop.run("update --http-trusted-proxies 192.0.2.2").err
