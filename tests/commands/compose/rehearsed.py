"""A project with a database, a migration and a web server, whose deployments are rehearsed."""

from contextlib import contextmanager

from swarmlet.model.volumes.requests import SNAPSHOTS

from tests.commands.stacks.shop import Shop

COPY = "shop_rehearsal"
FILE = """
name: shop
x-app: &app {pull_policy: never}
services:
  db:
    <<: *app
    image: "writes:1"
    restart: always
    volumes: ["data:/data"]
    expose: ["80"]
    #VERIFY
  migrate:
    <<: *app
    image: "${MIGRATION:-completes:1}"
    depends_on: [db]
  web:
    <<: *app
    image: "${WEB:-app:1}"
    restart: always
    ports: ["8080:80"]
    configs: [site]
    depends_on: {migrate: {condition: service_completed_successfully}}
configs: {site: {content: "site ${V:-1}"}}
volumes: {data: {}}
"""


class Rehearsed(Shop):
    def __init__(self, cluster, data_on: str = "", **how) -> None:
        super().__init__(cluster)
        placement = f"deploy: {{placement: {{constraints: [node.hostname=={data_on}]}}}}"
        self.write(FILE.replace("#VERIFY", placement) if data_on else FILE)
        self.run("compose up --wait", **how)
        self.take_events()

    def start(self, *flags: str, caller=None, on="n1", on_request=None, **variables: str):
        how = {"caller": caller, "on_request": on_request}
        given = {key: value for key, value in how.items() if value}
        return self.cluster.start(
            "compose", "up", "--rehearse", *flags, env=variables, on=on, **given
        )

    def rehearse(self, *flags: str, status: int = 0, **how):
        result = self.cluster.finish(self.start(*flags, **how))
        assert result.status == status, result.err
        return result

    def phase(self):
        """That of the newest rehearsal, if there is one."""
        known = sorted(self.cluster.world.view.rehearsals.values(), key=lambda r: r.began_at)
        return known[-1].phase if known else None

    @contextmanager
    def untouched(self):
        """Assert that a block leaves production's objects and containers as they are."""
        before = {container["Id"] for container in self.containers()}
        with self.unchanged():
            yield
        assert {container["Id"] for container in self.containers()} == before

    def leftovers(self) -> list[str]:
        """Whatever the state and the machines have of a copy."""
        view = self.cluster.world.view
        names = [each.spec.name for each in (*view.services(), *view.networks())]
        names += [
            *view.deployments,
            *view.removed_services,
            *view.volume_uses,
            *(g.id for g in view.volumes.ordered()),
        ]
        names += [name for claims in view.claims.values() for name in claims]
        work = []
        for machine in self.cluster.machines.values():
            names += [*machine.engine.volumes, *(c["Name"] for c in machine.engine.running())]
            work += map(str, (machine.engine.root / SNAPSHOTS / ".work").glob("*"))
        return [name for name in names if COPY in name] + work
