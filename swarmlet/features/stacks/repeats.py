"""Tells a repeated request for a plan from another request that only has the same ID.

A client whose answer was lost repeats its request, and gets the plan's progress. A pipeline that
uses one ID twice would get the first plan's success for steps that nobody has carried out.
"""

import hashlib

import msgspec

from swarmlet.api.handler import ApiCall
from swarmlet.errors import AlreadyExists
from swarmlet.model.json_types import Json
from swarmlet.model.stack_plans import Plan


async def request_digest(call: ApiCall) -> str:
    """A hash of the request's body, whatever the order of its fields."""
    return await call.step(_digest_of, await call.parsed_body())


def _digest_of(body: Json) -> str:
    return hashlib.sha256(msgspec.json.encode(body, order="sorted")).hexdigest()[:32]


async def require_same_request(call: ApiCall, known: Plan) -> None:
    """Raise AlreadyExists if another request has begun this plan."""
    if known.request_digest and known.request_digest != await request_digest(call):
        raise id_is_taken(call, known)


def id_is_taken(call: ApiCall, known: Plan) -> AlreadyExists:
    stack = call.params["name"]
    return AlreadyExists(
        f"the ID {known.id} belongs to another {known.kind} of {stack}; nothing was changed",
        advice=f"take a new ID from GET /swarmlet/stacks/{stack}/plans",
    )
