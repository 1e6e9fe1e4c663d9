"""A project whose rows and uploads are written all the time, and return to a point together."""

from swarmlet.model.volumes.requests import ASIDE_LABEL, SNAPSHOTS

from tests.commands.stacks.shop import Shop
from tests.sim.cluster.engine import read_writes

FILE = """
name: shop
x-app: &app {pull_policy: never}
services:
  db:
    <<: *app
    image: "writes:1"
    restart: always
    volumes: ["rows:/data"]
    deploy: {placement: {constraints: [node.hostname==ROWS_ON]}, x-swarmlet: {DB_SETTINGS}}
  migrate:
    <<: *app
    image: "${MIGRATION:-completes:1}"
    depends_on: [db]
  web:
    <<: *app
    image: "${WEB:-writes:1}"
    restart: always
    volumes: ["uploads:/uploads"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {placement: {constraints: [node.hostname==UPLOADS_ON]}WEB_DEPLOY}
volumes: {rows: {}, uploads: {}}
"""
NEW = {"MIGRATION": "completes:2", "WEB": "writes:2"}
OLD_IMAGES = {"db": "writes:1", "migrate": "completes:1", "web": "writes:1"}
VOLUMES = ("shop_rows", "shop_uploads")


class Returned(Shop):
    def __init__(self, cluster, rows_on="n1", uploads_on="n1", db="", web="", **how) -> None:
        super().__init__(cluster)
        self.engines = {
            "shop_rows": cluster.machines[rows_on].engine,
            "shop_uploads": cluster.machines[uploads_on].engine,
        }
        text = FILE.replace("ROWS_ON", rows_on).replace("UPLOADS_ON", uploads_on)
        self.write(text.replace("DB_SETTINGS", db).replace("WEB_DEPLOY", web))
        self.run("compose up --wait", **how)
        cluster.sleep(70)  # until the version is proven

    def update(self, status: int = 0, **variables: str):
        """Deploy the next version, and let it write for a while."""
        result = self.run("compose up --wait", status, env=NEW | variables)
        self.cluster.sleep(10)
        return result

    def writes(self, volume: str) -> list[int]:
        return read_writes(self.engines[volume].folder(volume))

    def asides(self, volume: str) -> list[list[int]]:
        engine = self.engines[volume]
        names = (n for n, v in engine.volumes.items() if v["Labels"].get(ASIDE_LABEL) == volume)
        return list(filter(None, (read_writes(engine.folder(name)) for name in names)))

    def point_folders(self) -> list:
        roots = (machine.engine.root / SNAPSHOTS for machine in self.cluster.machines.values())
        return [folder for root in roots for folder in (root / ".points").glob("*")]

    def points(self) -> list:
        return list(self.cluster.world.view.return_points.values())

    def phase(self):
        """That of the data of the newest version, if it is a rollback with data."""
        data = self.cluster.world.view.deployments["shop"][-1].data
        return data.phase if data else None

    def at_point(self) -> dict[str, list[int]]:
        copies = (copy for folder in self.point_folders() for copy in folder.iterdir())
        return {copy.name: read_writes(copy) for copy in copies}

    def assert_returned(self, at_point, replaced) -> None:
        """Both volumes go on from the point, nothing is lost, and nothing is left behind."""
        self.cluster.until(lambda: self.history()[0]["State"] == "succeeded", 600)
        assert self.history()[0]["ReturnsTo"] == 1
        assert self.images() == OLD_IMAGES
        assert self.running() == ["db", "web"]
        for volume in VOLUMES:
            before = at_point[volume]
            undone = set(replaced[volume]) - set(before)
            assert undone
            assert self.writes(volume)[: len(before)] == before != []
            assert undone.isdisjoint(self.writes(volume))
            [aside] = self.asides(volume)
            assert set(aside) >= set(replaced[volume])
        self.cluster.until(lambda: not (self.points() or self.point_folders()), 300)
        assert not self.cluster.world.view.stopped
