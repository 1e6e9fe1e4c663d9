"""A simulated cluster for a test that blocks. Time passes only while the test waits for it."""

from collections.abc import Iterator
from contextlib import contextmanager

import outcome
import trio
from greenlet import getcurrent, greenlet
from swarmlet.cli.app import App

from tests.fakes.api_server import Request
from tests.sim.cluster.host import edges as host_edges
from tests.sim.cluster.host.host import Host
from tests.sim.cluster.laptop.blocking import EVENT_LOOP, wait
from tests.sim.cluster.laptop.command import COMMAND, Command, Result
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.sites import Sites
from tests.sim.cluster.story import SEEDS, WAIT_TIMEOUT, StoryWorld
from tests.sim.cluster.world import simulate

#: Virtual seconds after which a command is taken to wait for ever.
COMMAND_TIMEOUT = 1800.0


class Cluster:
    """Real daemons on the machines n1, n2 and so on. The managers come first, and n1 leads."""

    def __init__(self, world: StoryWorld) -> None:
        self.world = world
        self.machines = world.machines
        #: The variables of all later commands.
        self.env: dict[str, str] = {}
        self._commands: list[Command] = []
        self._scripted: dict[str, object] = {}

    # Commands.

    def run(self, *words: object, **options) -> Result:
        """Run a command to its end. See :meth:`start`."""
        return wait(self._run, self._command(*words, **options))

    def ok(self, *words: object, **options) -> Result:
        """Run a command that must succeed."""
        result = self.run(*words, **options)
        assert result.status == 0, result.err
        return result

    def start(self, *words: object, **options) -> Command:
        """Start a command against the machine ``on``, with the options of :class:`Command`."""
        command = self._command(*words, **options)
        self.world.nursery.start_soon(command.run)
        return command

    def finish(self, command: Command) -> Result:
        self.until(lambda: command.has_ended, COMMAND_TIMEOUT)
        return command.result

    @contextmanager
    def app(self, on: str = "n1") -> Iterator[App]:
        """An App for the test's own calls of a command's functions."""
        token = COMMAND.set(self._command(on=on))
        try:
            yield App(self.machines[on].socket)
        finally:
            COMMAND.reset(token)

    def sent(self, route: str) -> list[Request]:
        """The requests of all commands to a route such as ``POST /secrets/create``."""
        requests = (request for command in self._commands for request in command.requests)
        return [request for request in requests if repr(request) == route]

    def script(self, route: str, answer) -> None:
        """Answer a route as an older release or a broken server would.

        ``answer`` is ``(status, body)``, ``LOST``, None for the daemon's own answer, or a function
        of the request that returns one of these.
        """
        self._scripted[route] = answer

    def _command(self, *words: object, on: str = "n1", env=None, **options) -> Command:
        options.setdefault("on_request", self._scripted_answer)
        env = self.env | (env or {})
        self._commands.append(Command(self.machines[on], *map(str, words), env=env, **options))
        return self._commands[-1]

    def _scripted_answer(self, _command: Command, request: Request):
        answer = self._scripted.get(repr(request))
        return answer(request) if callable(answer) else answer

    async def _run(self, command: Command) -> Result:
        with trio.move_on_after(COMMAND_TIMEOUT):
            return await command.run()
        raise AssertionError(f"{command} does not end:\n{command.err}")

    # The leader's API, for what a test prepares or looks up. Each request must succeed.

    def get(self, path: str):
        return wait(self.world.request, "GET", path)

    def post(self, path: str, body: object = None):
        return wait(self.world.request, "POST", path, body)

    def delete(self, path: str):
        return wait(self.world.request, "DELETE", path)

    def create(self, spec: dict) -> None:
        """Create a replicated service, and wait until its replicas run."""
        wait(self.world.create, spec)

    def add_images(self, *names: str) -> None:
        """Give all engines more images. Their containers serve, unless the name says otherwise."""
        for machine in self.machines.values():
            machine.engine.images.update(names)

    # Time.

    def sleep(self, seconds: float) -> None:
        wait(trio.sleep, seconds)

    def until(self, condition, within: float = WAIT_TIMEOUT):
        """Wait until ``condition()`` is true, and return its value. It may send requests."""
        deadline = trio.current_time() + within
        while not (value := condition()):
            assert trio.current_time() < deadline, f"the condition was not met in {within:g} s"
            self.sleep(0.2)
        return value


class _TestedWorld(StoryWorld):
    """A test may do what no careful user does, so only crashes and logged defects fail it."""

    def __init__(self, *arguments, **options) -> None:
        super().__init__(*arguments, **options)
        self.checks.promises = {8}
        self.sites = Sites()

    async def run(self) -> None:
        for machine in self.machines.values():
            machine.host = Host(machine)
        with replaced(host_edges.replacements()), replaced(self.sites.replacements()):
            await super().run()

    def _trusted_managers(self) -> list:
        """Also those of a cluster that a command has restored or forced, if no other is left."""
        return super()._trusted_managers() or [m for m in self.machines.values() if m.manager]

    async def check_end(self) -> None:
        """Do nothing: a test need not leave a cluster that works."""


@contextmanager
def simulated_cluster(**options) -> Iterator[Cluster]:
    """Form a cluster with the options of :class:`StoryWorld`. Only one can exist at a time."""
    test = getcurrent()

    async def wait_for_the_test(world) -> None:
        call = test.switch(outcome.Value(world))
        while call:
            answer = await outcome.acapture(call)
            await trio.lowlevel.checkpoint_if_cancelled()
            call = test.switch(answer)

    def run() -> None:
        world = simulate(SEEDS[-1], kind=_TestedWorld, script=wait_for_the_test, **options)
        print(*world.story, sep="\n")  # noqa: T201 - shown on a failure
        if failure := world.checks.failure or world.error:
            raise failure  # in the test, at its present wait

    event_loop = greenlet(run)
    token = EVENT_LOOP.set(event_loop)
    try:
        yield Cluster(event_loop.switch().unwrap())
    finally:
        EVENT_LOOP.reset(token)
        event_loop.switch(None)
