"""Header values in options, and the note about the headers of trusted proxies."""

import pytest
from swarmlet.model.https.options import RESPONSE_HEADERS

from tests.unit.cli.https.test_routes import deployed, sent_labels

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
def test_header_values_in_options_keep_their_commas(api, cli, options):
    deployed(api)
    api.on("GET /version", {"Components": [{"Name": "swarmlet", "Version": "0.5.0"}]})
    assert cli("service", "create", "-d", "--no-resolve-image", *options, "x").status == 0
    label = sent_labels(api)["response-headers"]
    assert RESPONSE_HEADERS.parse(label) == {"x-a": ROBOTS, "x-b": "维护"}


@pytest.mark.parametrize("chosen", [{}, {"swarmlet.http.trusted-headers": "none"}])
def test_an_admin_who_trusts_proxies_is_told_how_to_keep_their_headers(api, cli, chosen):
    labels = {"swarmlet.http.trusted-proxies": "192.0.2.1", **chosen}
    api.on("GET /swarm", {"Version": {"Index": 1}, "Spec": {"Labels": labels}})
    api.on("POST /swarm/update", None)
    api.on("GET /services", [])
    result = cli("update", "--http-trusted-proxies", "192.0.2.0/24")
    assert (result.status, "--http-trusted-headers" in result.err) == (0, not chosen)
