"""Holds each answer that a test gets from a route below /swarmlet/ against the OpenAPI document."""

import json
from functools import cache

import jsonschema
import pytest
from scripts.reference_pages import openapi
from scripts.reference_pages.routes import own_routes
from swarmlet.api.core.versions import split_version
from swarmlet.api.routing import Router, split_path
from swarmlet.api.server import Api

#: The forms of answers that have passed. A command that polls gets each form many times.
_PASSED = set()


def closed(schema):
    """A schema that also refuses the fields which the document does not name."""
    if isinstance(schema, list):
        return list(map(closed, schema))
    if not isinstance(schema, dict):
        return schema
    is_struct = schema.get("type") == "object" and "properties" in schema
    inner = {key: closed(value) for key, value in schema.items()}
    return inner | {"additionalProperties": False} if is_struct else inner


@cache
def document():
    return closed(json.loads(openapi.document()))


@cache
def _router():
    return Router(own_routes())


def _form(value):
    """The keys, the types and the states of a JSON value."""
    if isinstance(value, dict):
        return tuple(
            (key, each if key == "State" and isinstance(each, str) else _form(each))
            for key, each in value.items()
        )
    return frozenset(map(_form, value)) if isinstance(value, list) else type(value)


def require_documented(method, target, status, body):
    """Fail unless the document allows this answer. One that was cut off lacks its last newline."""
    found = _router().find(method, split_path(split_version(target.partition(b"?")[0])[1]))
    if found is None or method == "HEAD":
        return
    path = found[0].declared.path
    responses = document()["paths"][path][method.lower()]["responses"]
    key = "default" if status >= 400 else str(status)
    assert key in responses, f"{method} {path} has answered with the status {status}"
    if "content" not in responses[key]:
        assert not body, f"{method} {path} has answered with a body"
        return
    content, *_ = responses[key]["content"].values()
    if "schema" not in content:
        return
    schema = content["schema"] | {"components": document()["components"]}
    for answer in map(json.loads, body.split(b"\n")[:-1]):
        if (form := (method, path, key, _form(answer))) not in _PASSED:
            errors = jsonschema.Draft202012Validator(schema).iter_errors(answer)
            error = jsonschema.exceptions.best_match(errors)
            assert error is None, f"{method} {path}: {error.json_path}: {error.message}"
            _PASSED.add(form)


@pytest.fixture(autouse=True)
def documented_answers():
    """Records the answers of all daemons as (method, target, status, body), and checks them."""
    answers = []
    warned = []
    handle = Api.handle

    async def handle_and_record(api, exchange, caller):
        request = exchange.request
        if b"/swarmlet/" not in request.target:
            await handle(api, exchange, caller)
            return
        chunks = []
        send = exchange.send

        async def send_and_record(data):
            chunks.append(data)
            await send(data)

        exchange.send = send_and_record
        try:
            await handle(api, exchange, caller)
        finally:
            if exchange.extra_headers and request.header(b"user-agent").startswith("swarmlet/"):
                warned.append((request.target, exchange.extra_headers))
            if exchange.started:
                body = b"".join(chunks) or exchange.last_chunk
                answers.append((request.method, request.target, exchange.status, body))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Api, "handle", handle_and_record)
        yield answers
    assert not warned, f"a command has sent what its route does not read: {warned}"
    for answer in answers:
        require_documented(*answer)
