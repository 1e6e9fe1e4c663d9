"""A pipeline that deploys a stack atomically, also broken versions, and may die: promise 14."""

from itertools import count

import trio
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.https.routes import declared_routes

from tests.sim.cluster.laptop.person import MISHAPS, Person

STACK_FILE = """
services:
  web:
    image: ${IMAGE}
    environment: {VERSION: "${VERSION}"}
    deploy:
      update_config: {monitor: 2s}
      x-swarmlet:
        http: {hosts: ["${WEB_HOST}"], port: 8080, tls: "off"}
  worker:
    image: serves:1
    environment: {VERSION: "${VERSION}"}
    depends_on: {web: {condition: service_started}}
    deploy:
      update_config: {monitor: 2s}
      x-swarmlet:
        http: {hosts: ["${WORKER_HOST}"], port: 8080, tls: "off"}
"""
SERVICES = ("app_web", "app_worker")

#: Seconds after the faults for the last deployment to end, and to be taken back.
WITHIN = 240.0


class Pipeline:
    def __init__(self, world) -> None:
        self.world = world
        self._runner = Person(world, "pipeline", "app", STACK_FILE)

    async def run(self) -> None:
        rng = self.world.rng
        while not await self.deploy(0, is_broken=False):  # noqa: ASYNC110
            await trio.sleep(1.0)
        self._runner.mishaps = MISHAPS
        for version in count(1):
            if rng.random() < 0.2:
                await self._runner.run("stack rollback --detach app")
            else:
                await self.deploy(
                    version,
                    is_broken=rng.random() < 0.6,
                    detach=rng.random() < 0.7,
                    replaces=rng.random() < 0.5,
                )
            await self.world.pause(6.0)

    async def deploy(
        self,
        version: int,
        *,
        is_broken: bool,
        detach: bool = False,
        replaces: bool = False,
        on_request=None,
    ) -> bool:
        """Deploy a version; returns whether the command succeeded. Only 0 is not atomic."""
        line = "stack deploy -c compose.yml --timeout 60s app"
        if version:
            line += " --atomic"
        if detach:
            line += " --detach"
        if replaces:
            line += " --replace"
        result = await self._runner.run(
            line,
            on_request=on_request,
            VERSION=version,
            IMAGE="crashes:1" if is_broken else "serves:1",
            # Each version swaps the names.
            WEB_HOST=f"name{version % 2}.test",
            WORKER_HOST=f"name{(version + 1) % 2}.test",
        )
        return result.status == 0

    async def check(self) -> None:
        """Check that the stack has one working version once the last deployment has ended."""
        with trio.move_on_after(WITHIN):
            while not self._has_ended():
                await self.world.admin.end_drains()
                await trio.sleep(1.0)
        self.world.checks.require(self._has_ended(), 14, "the last deployment does not end")
        if not self._has_ended():
            return
        view = self.world.leader().manager.replica.view
        history = view.deployments.get("app", ())
        # A fault may make the first deployment or a rollback fail. The services may then have
        # different versions, until an atomic deployment succeeds.
        must_be_consistent = False
        for deployment in history:
            if deployment.atomic:
                must_be_consistent |= deployment.state is DeploymentState.SUCCEEDED
            elif deployment.state is DeploymentState.FAILED:
                must_be_consistent = False
            else:
                must_be_consistent |= deployment is history[0]
        if not must_be_consistent:
            return
        if any(d.returns_to for d in history):
            self.world.counts["stack rolled back"] += 1
        services = filter(None, map(view.service_by_name, SERVICES))
        versions = {(c.image, c.env) for c in (s.spec.task_template.container for s in services)}
        is_one = len(versions) <= 1 and all(image == "serves:1" for image, _ in versions)
        self.world.checks.require(is_one, 14, f"the stack has the versions {versions}")
        for service in filter(None, map(view.service_by_name, SERVICES)):
            has_routes = view.routes.of(service.id) == declared_routes(service.spec)
            self.world.checks.require(has_routes, 16, f"{service.spec.name} lacks its route")

    def _has_ended(self) -> bool:
        if not (leader := self.world.leader()):
            return False
        last = leader.manager.replica.view.deployments.get("app", ())[-1:]
        return not any(d.state.is_open or d.needs_rollback for d in last)
