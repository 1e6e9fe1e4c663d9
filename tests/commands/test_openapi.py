"""What daemons really answer is what the OpenAPI document says."""

import json

import jsonschema
from scripts import reference_pages

from tests.sim.cluster.archivist import PLACE

DOCUMENT = json.loads((reference_pages.FOLDER / "openapi.json").read_text())

#: A query for each route that needs one.
QUERIES = {"/swarmlet/network/why": "?from=web&to=web"}

#: These take over the connection, or need a deployment under way.
NOT_ASKED = {"/swarmlet/as-docker", "/swarmlet/stacks/{name}/plans/{id}"}


def closed(schema):
    """A schema that also refuses the fields which the document does not name."""
    if isinstance(schema, list):
        return list(map(closed, schema))
    if not isinstance(schema, dict):
        return schema
    is_struct = schema.get("type") == "object" and "properties" in schema
    inner = {key: closed(value) for key, value in schema.items()}
    return inner | {"additionalProperties": False} if is_struct else inner


def test_each_answer_to_a_get_has_the_documented_fields_and_no_others(cluster, tmp_path):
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
    components = closed(DOCUMENT["components"])
    for path, operations in DOCUMENT["paths"].items():
        if "get" in operations and path not in NOT_ASKED:
            name = names.get(path.split("/")[2])
            answer = cluster.get(path.format(id=name, name=name) + QUERIES.get(path, ""))
            schema = operations["get"]["responses"]["200"]["content"]["application/json"]["schema"]
            jsonschema.validate(answer, schema | {"components": components})
