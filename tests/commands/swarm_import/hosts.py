"""Stands in for an import's temporary tasks. Their program is real, and works on real folders."""

from pathlib import Path

from swarmlet.cli.swarm_import.helpers import MachineSession

from tests.fakes.import_sources import IMAGE


class Host(MachineSession):
    """A machine with Docker. Its folder /nowhere is ``root``, a temporary folder of this one."""

    def __init__(self, title: str, stream, root: Path) -> None:
        super().__init__(title, stream, bytearray())
        self.root = root
        self.volumes: dict[str, dict] = {}
        #: The running containers, apart from the cluster's.
        self.containers: list[dict] = []
        #: What the engine says of any image.
        self.any_image = IMAGE | {"Id": "sha256:1", "Architecture": "amd64", "Os": "linux"}
        self.swarm_node_id = ""

    def frames(self, request, body=None, /, **arguments):
        for name in arguments.keys() & {"path", "to"}:
            arguments[name] = arguments[name].replace("/nowhere", str(self.root), 1)
        return super().frames(request, body, **arguments)

    def engine(self, target: str, body=None):
        match target.partition("?")[0].split("/")[1:]:
            case ["info"]:
                swarm = {"NodeID": self.swarm_node_id}
                return {"Plugins": {}, "DockerRootDir": str(self.root), "Swarm": swarm}
            case ["containers", "json"]:
                return self.running()
            case ["containers", _, "json"]:
                return None
            case ["images", *_]:
                return self.any_image
            case ["volumes"]:
                return {"Volumes": list(self.volumes.values())}
            case ["volumes", "create"]:
                return self.create_volume(body["Name"], body["Labels"])
            case ["volumes", name]:
                return self.volumes.get(name)
        raise AssertionError(f"the engine has no {target}")

    def running(self) -> list[dict]:
        return self.containers

    def create_volume(self, name: str, labels: dict) -> dict:
        folder = self.root / name
        folder.mkdir(exist_ok=True)
        volume = {"Name": name, "Driver": "local", "Mountpoint": str(folder), "Labels": labels}
        return self.volumes.setdefault(name, volume)

    def rows(self, volume: str) -> Path:
        """A file in a volume, which is created if it is missing."""
        return Path(self.create_volume(volume, {})["Mountpoint"], "rows")

    def share_engine(self, engine) -> None:
        """Have the volumes and containers of a simulated machine."""
        self.volumes = engine.volumes
        self.create_volume = engine.create_volume
        self.running = lambda: (
            self.containers + engine._list({"filters": '{"status": ["running"]}'})
        )
