"""Narrows a loaded stack to some of its services, for a deployment that spares the others."""

import copy
from collections.abc import Collection, Mapping

from swarmlet.cli.errors import BadValue
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.model.autoscaling import replica_range


def only_services(loaded: LoadedStack, names: Collection[str]) -> LoadedStack:
    """The stack with only the services of these full names."""
    stack = loaded.stack
    services = [spec for spec in stack.services if spec["Name"] in names]
    # An external network that only the others join need not exist yet.
    joined = {each["Target"] for s in services for each in s["TaskTemplate"].get("Networks") or ()}
    networks = [network for network in stack.networks if network.name in joined]
    left_out = [*loaded.left_out, *(spec for spec in loaded.specs() if spec.name not in names)]
    narrowed = stack._replace(services=services, networks=networks)
    return loaded._replace(stack=narrowed, left_out=left_out)


def with_replicas(loaded: LoadedStack, replicas: Mapping[str, int]) -> LoadedStack:
    """The stack with other replicas for services, by their full names. Raises BadValue."""
    services = copy.deepcopy(loaded.stack.services)
    for spec in services:
        if (count := replicas.get(spec["Name"])) is None:
            continue
        if "Replicated" not in spec["Mode"]:
            raise BadValue(
                f"{spec['Name']} is a job or a global service, and has no replicas to set",
                advice="leave it out of --scale",
            )
        if replica_range(spec["Labels"]):  # a deployment keeps the autoscaler's number
            raise BadValue(
                f"{spec['Name']} scales with its load, so --scale would have no effect",
                advice="change scale.min below its x-swarmlet",
            )
        spec["Mode"]["Replicated"]["Replicas"] = count
    return loaded._replace(stack=loaded.stack._replace(services=services))
