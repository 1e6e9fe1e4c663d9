"""Stores the progress of an upgrade in the cluster, so that ``work ls`` shows it.

An upgrade may be the cure for a cluster that cannot store anything, so no error here stops it.
"""

import base64
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import urlencode

from swarmlet.client.api import encode_filters
from swarmlet.client.objects import (
    as_editable,
)
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.files import CONFIGS
from swarmlet.model.command_records import LEFT_LABEL, STOPPED_LABEL, UPGRADE_CONFIG
from swarmlet.model.json_types import Json
from swarmlet.model.paths import name_first

#: Sends a request, by its method, path and body, to a manager.
CallApi = Callable[[str, str, Json], Json]

_TEXT: Final = b"swarmlet upgrade has begun, and removes this config at its end.\n"


def note_nodes_left(call: CallApi, names: Sequence[str], *, has_stopped: bool = False) -> None:
    """Store the host names of the nodes that are not upgraded; without any, remove the record."""
    labels = {LEFT_LABEL: name_first(names)} | ({STOPPED_LABEL: ""} if has_stopped else {})
    with suppress(SwarmletError):
        named = call("GET", f"/configs?{urlencode(encode_filters(name=[UPGRADE_CONFIG]))}", None)
        configs = (as_editable(CONFIGS, document) for document in named)
        config = next((each for each in configs if each.details.spec.name == UPGRADE_CONFIG), None)
        if config is None:
            if names:
                data = base64.b64encode(_TEXT).decode()
                call(
                    "POST",
                    "/configs/create",
                    {"Name": UPGRADE_CONFIG, "Data": data, "Labels": labels},
                )
        elif LEFT_LABEL not in config.details.spec.labels:
            return  # a user's own config has this name
        elif names:
            path = f"/configs/{config.details.id}/update?version={config.details.version.index}"
            call("POST", path, config.spec_json | {"Labels": labels})
        else:
            call("DELETE", f"/configs/{config.details.id}", None)
