"""The calls by which an engine measures and prunes its data. Each kind has one fixed size."""

from tests.fakes.fake_engine import Refusal

CONTAINER_SIZE, VOLUME_SIZE, IMAGE_SIZE = 10, 50, 100

ANONYMOUS = "com.docker.volume.anonymous"


class EngineStorage:
    """An image without a tag has a name without a colon."""

    def __init__(self, engine) -> None:
        self._engine = engine
        #: The sizes of the unused records of the build cache.
        self.build_cache: list[int] = []

    def handler(self, method: str, path: str):
        """The function that answers a call's query, or None if the call is about something else."""
        if method == "DELETE" and path.startswith("/images/"):
            return lambda _: self._remove_image(path.removeprefix("/images/"))
        return {
            "/system/df": self._measure,
            "/images/json": lambda _: self._images(),
            "/images/prune": self._prune_images,
            "/volumes/prune": self._prune_volumes,
            "/build/prune": self._prune_build_cache,
        }.get(path)

    def _measure(self, _query: dict) -> dict:
        return {
            "LayersSize": IMAGE_SIZE * len(self._engine.images),
            "Containers": self._engine._list({"all": "1"}),
            "Images": self._images(),
            "Volumes": [
                volume | {"UsageData": {"RefCount": self._volume_users(name), "Size": VOLUME_SIZE}}
                for name, volume in self._engine.volumes.items()
            ],
            "BuildCache": [{"Size": n, "InUse": False, "Shared": False} for n in self.build_cache],
        }

    def _images(self) -> list[dict]:
        return [
            {
                "Id": f"sha256:{name}",
                "RepoTags": [name] if ":" in name else [],
                "Size": IMAGE_SIZE,
                "SharedSize": 0,
                "Containers": self._image_users(name),
            }
            for name in sorted(self._engine.images)
        ]

    def _image_users(self, name: str) -> int:
        return sum(container["Image"] == name for container in self._engine.containers.values())

    def _volume_users(self, name: str) -> int:
        containers = self._engine.containers.values()
        return sum(mount.get("Name") == name for c in containers for mount in c["Mounts"])

    def _remove_image(self, reference: str) -> list[dict]:
        name = reference.removeprefix("sha256:")
        if name not in self._engine.images:
            raise Refusal(404, f"No such image: {reference}")
        if self._image_users(name):
            raise Refusal(409, "image is being used by a container")
        self._engine.images.remove(name)
        return [{"Untagged": name}, {"Deleted": f"sha256:{name}"}]

    def _prune_images(self, query: dict) -> dict:
        takes_tagged = "false" in query.get("filters", "")
        unused = [image for image in self._images() if not image["Containers"]]
        gone = [image["Id"] for image in unused if takes_tagged or not image["RepoTags"]]
        entries = [entry for ident in gone for entry in self._remove_image(ident)]
        return {"ImagesDeleted": entries or None, "SpaceReclaimed": IMAGE_SIZE * len(gone)}

    def _prune_volumes(self, _query: dict) -> dict:
        anonymous = [name for name, v in self._engine.volumes.items() if ANONYMOUS in v["Labels"]]
        gone = [name for name in anonymous if not self._volume_users(name)]
        for name in gone:
            self._engine._remove_volume(name)
        return {"VolumesDeleted": gone, "SpaceReclaimed": VOLUME_SIZE * len(gone)}

    def _prune_build_cache(self, _query: dict) -> dict:
        size = sum(self.build_cache)
        self.build_cache.clear()
        return {"CachesDeleted": [], "SpaceReclaimed": size}
