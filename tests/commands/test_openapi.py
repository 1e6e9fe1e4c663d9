"""What daemons really answer is what the OpenAPI document says.

The fixture ``documented_answers`` checks that after every test of this folder.
"""

import pytest

from tests.commands.documented_answers import document, require_documented
from tests.sim.cluster.archivist import PLACE

#: A query for each route that needs one.
QUERIES = {
    "/swarmlet/network/why": "?from=web&to=web",
    "/swarmlet/images/volumes": "?image=app",
}

#: These take over the connection, or need a stack or a volume. Tests of their commands ask them.
NOT_ASKED = (
    "/swarmlet/as-docker",
    "/swarmlet/stacks/{name}/deployments",
    "/swarmlet/stacks/{name}/plans/",
    "/swarmlet/volumes/",
)


def test_each_answer_to_a_get_has_the_documented_fields_and_no_others(
    cluster, tmp_path, documented_answers
):
    cluster.ok("service", "create", "--name=web", "--route=shop.localhost,port=80", "-d", "app")
    cluster.ok(
        "service",
        "create",
        "--name=nightly",
        "--mode=replicated-job",
        "--schedule=@daily",
        "-d",
        "app",
    )
    cluster.ok("job", "run", "-d", "nightly")
    cluster.ok("notify", "silence", "--service=web")
    cluster.ok("grant", "add", "shop", "--port=8080")
    cluster.ok("client", "create", "ann")
    (tmp_path / "keys").write_text("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n")
    cluster.ok("backup", "enable", "--env-file", "keys", PLACE)
    cluster.sleep(3)
    names = {"jobs": "nightly", "services": "web", "nodes": "n1", "stacks": "shop"}
    asked = set()
    for path, operations in document()["paths"].items():
        if "get" not in operations or path.startswith(NOT_ASKED):
            continue
        if "application/json" in operations["get"]["responses"]["200"]["content"]:
            name = names.get(path.split("/")[2])
            target = path.format(id=name, name=name) + QUERIES.get(path, "")
            cluster.get(target)
            asked.add(target.encode())
    assert asked <= {target for _, target, status, _ in documented_answers if status == 200}


@pytest.mark.parametrize(
    ("line", "status", "body", "complaint"),
    [
        (
            "POST /swarmlet/stacks/a/deployments",
            201,
            '{"ID":"x","More":1}',
            "'More' was unexpected",
        ),
        ("POST /swarmlet/stacks/a/deployments", 200, '{"ID":"x"}', "the status 200"),
        ("POST /swarmlet/stacks/a/deployments", 409, "{}", "'message' is a required"),
        ("DELETE /swarmlet/stacks/a/deployments", 200, "{}", "with a body"),
        ("GET /swarmlet/audit?last=2", 200, '{"Status":1}\n{"Status":"1"}', "not of type"),
    ],
)
def test_a_reply_that_violates_the_openapi_document_is_detected(line, status, body, complaint):
    method, target = line.split()
    with pytest.raises(AssertionError, match=complaint):
        require_documented(method, target.encode(), status, f"{body}\n".encode())


@pytest.mark.parametrize(("status", "body"), [(204, b""), (200, b'{"KeptFor":["web"]}\n')])
def test_both_answers_to_the_removal_of_an_image_are_documented(status, body):
    require_documented("DELETE", b"/swarmlet/images/app", status, body)


def test_each_state_in_the_document_is_an_enumeration():
    schemas = document()["components"]["schemas"]
    states = {name: each.get("properties", {}).get("State", {}) for name, each in schemas.items()}
    words = {name for name, state in states.items() if "contentEncoding" not in state}
    assert [name for name in words if states[name].get("type") == "string"] == []
