"""A fake Podman: the fake engine with Podman's differences."""

import json
from collections.abc import Collection
from typing import Any

from swarmlet.model.json_types import JsonObject

from tests.fakes.fake_engine import FakeEngine, Refusal

_OWN = "/v5.0.0/libpod"


class FakePodman(FakeEngine):
    """Podman built without systemd, which runs a health check only on request.

    ``healthy`` is the result of that check. Each network has its libpod form under ``own``.
    """

    server = "Libpod/5.4.2 (linux)"
    healthy = True
    # The cluster networks whose bridge, and so whose subnet, already exists on the host.
    bridged: Collection[str] = ()

    def _handle(self, method: str, path: str, query: JsonObject, body: JsonObject) -> Any:
        if path == "/info":
            drivers = ["k8s-file", "none", "passthrough"]
            return {"Plugins": {"Log": drivers}, "Runtimes": {"runsc": {"path": "/bin/runsc"}}}
        if path.startswith(_OWN):
            return self._own(method, path.removeprefix(_OWN), query, body)
        if path.endswith("/stats"):
            return {"message": f"container {path} is not running", "response": 500}
        answer = super()._handle(method, path, query, body)
        return b"OK" if path.endswith(("/connect", "/disconnect")) else answer

    def _own(self, method: str, path: str, query: JsonObject, body: JsonObject) -> Any:
        match method, path.split("/")[1:]:
            case "GET", ["networks", "json"]:
                (label,) = json.loads(query["filters"])["label"]
                return [n["own"] for n in self.networks.values() if label in n["Labels"]]
            case "POST", ["networks", "create"]:
                if any(n["Name"] == body["name"] for n in self.networks.values()):
                    raise Refusal(409, f"network name {body['name']} already used")
                if any(network in self.bridged for network in body["labels"].values()):
                    raise Refusal(500, "subnet is already used on the host")
                own = body | {"id": f"{next(self._ids):064x}"}
                docker = {"Id": own["id"], "Name": own["name"], "Labels": own["labels"]}
                self.networks[own["id"]] = docker | {"own": own}
                return own
            case "GET", ["containers", ident, "healthcheck"]:
                if not self._find(ident)["State"]["Running"]:
                    raise Refusal(409, f"container {ident} is not running")
                self.health(ident, "healthy" if self.healthy else "unhealthy")
                return {"Status": "healthy" if self.healthy else "unhealthy"}
        raise Refusal(404, f"{method} {path}")

    def _matches(self, event: JsonObject, filters: JsonObject) -> bool:
        labels = (label.partition("=") for label in filters.get("label", ()))
        return super()._matches(event, filters) and all(
            event["Actor"]["Attributes"].get(name) == value for name, _, value in labels
        )

    def _emit(self, action: str, container: JsonObject, **attributes: str) -> None:
        named = {"destroy": "remove"}.get(action, action.partition(":")[0])
        super()._emit(named, container, **attributes)
