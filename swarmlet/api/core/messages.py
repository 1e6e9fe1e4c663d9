"""Sentences of the Engine API that clients and scripts match word for word."""

from typing import Final

NOT_IN_SWARM: Final = "This node is not part of a swarm"

NOT_A_MANAGER: Final = (
    'This node is not a swarm manager. Use "docker swarm init" or "docker swarm join" to connect '
    "this node to swarm and try again."
)

WORKER_ONLY: Final = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager."
)

ALREADY_IN_SWARM: Final = (
    'This node is already part of a swarm. Use "docker swarm leave" to leave this swarm and join '
    "another one."
)

LOCKED: Final = (
    "Swarm is encrypted and needs to be unlocked before it can be used. "
    'Please use "docker swarm unlock" to unlock it.'
)

LEAVING_LOCKED: Final = (
    "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message."
)

LEAVING_MANAGER: Final = (
    "You are attempting to leave the swarm on a node that is participating as a manager. "
)


TOO_NEW: Final = "client version {asked} is too new. Maximum supported API version is {newest}"

TOO_OLD: Final = (
    "client version {asked} is too old. Minimum supported API version is {oldest}, "
    "please upgrade your client to a newer version"
)

OVERLAY_ON_WORKER: Final = (
    "Cannot create a multi-host network from a worker node. "
    "Please create the network from a manager node."
)

NOT_ATTACHABLE: Final = (
    "Could not attach to network {name}: rpc error: code = PermissionDenied desc = "
    "network {name} not manually attachable"
)

ALREADY_IN_NETWORK: Final = "{container} is already attached to network {network}"

PORT_TAKEN: Final = (
    "driver failed programming external connectivity on endpoint {container}: "
    "Bind for {at} failed: port is already allocated"
)

NOT_FOR_SERVICES: Final = (
    "The network {name} cannot be used with services. Only networks scoped to the swarm can be "
    "used, such as those created with the overlay driver."
)

INVALID_ARGUMENT: Final = "rpc error: code = InvalidArgument desc = "

ONLY_LABELS: Final = INVALID_ARGUMENT + "only updates to Labels are allowed"

#: The error for an unknown enum value, by the end of the field's path.
UNKNOWN_WORDS: Final = {
    "Config.Order": "unrecognized update order {}",
    "Config.FailureAction": "unrecognized update failure action {}",
    "RestartPolicy.Condition": 'invalid RestartCondition: "{}"',
    "EndpointSpec.Mode": 'invalid resolution mode: "{}"',
    "].Type": 'invalid MountType: "{}"',
}

PAGE_NOT_FOUND: Final = "page not found"
