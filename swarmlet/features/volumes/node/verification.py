"""Starts a service on a restored backup, isolated from production, and checks that it works."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import trio

from swarmlet.engine.client import Engine, run_attached
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import Container, HealthCheck
from swarmlet.errors import EngineError, FailedPrecondition, NotFound
from swarmlet.features.volumes.messages import RequestRefused, VerifyBackup
from swarmlet.features.volumes.node.isolation import IsolatedContainers
from swarmlet.features.volumes.node.shells import Shell, choose_shell
from swarmlet.model.volumes.labels import VERIFY_COMMAND
from swarmlet.model.volumes.requests import COMMAND_TIMEOUT
from swarmlet.runtime.clock import SECOND

#: In seconds: the shortest start timeout, and the retry delay.
START_TIME: Final = 60.0
_RETRY: Final = 1.0

#: The part of a failed command's output that the user gets.
_LAST_BYTES: Final = slice(-500, None)


class Passed(NamedTuple):
    message: str
    #: The failures of the command that do not count, or cannot be seen. The message has them too.
    warnings: tuple[str, ...]


class VerificationRunner:
    """Verifies a restored backup by running the service on it, in an isolated container."""

    def __init__(self, engine: Engine, containers: IsolatedContainers) -> None:
        self._engine = engine
        self._containers = containers

    async def run(self, request: VerifyBackup, volumes: Mapping[str, str]) -> str:
        """Start the container, and describe the checks that it passed. Raises SwarmletError.

        The container is removed later, together with the ``volumes``.
        """
        name = f"swarmlet-verify-{request.trial.attempt}"
        task = await self._containers.prepare(name, request.task)
        async with self._containers.created(task, request.payloads, volumes) as container_id:
            await self._engine.start(container_id)
        return (await self.check(container_id, request.trial.command)).message

    async def check(self, container_id: str, command: str) -> Passed:
        """Run a container's health check, then the command. Raises FailedPrecondition."""
        check = convert.parse_container(await self._engine.inspect(container_id)).check
        if check is None and not command:
            raise RequestRefused(
                f"the service has no health check; give it one, or set {VERIFY_COMMAND.name}"
            )
        passed: list[str] = []
        warnings: tuple[str, ...] = ()
        if check is not None:
            timeout = check.timeout / SECOND
            await self._require(
                container_id, "its health check", check.command, _start_time(check), timeout
            )
            passed.append("its health check")
        if command:  # without a health check, only the command tells when the service is up
            retry_for = 0 if check else START_TIME
            shell = await choose_shell(command, partial(self._status_of, container_id))
            argv = (*shell.argv, command)
            status = await self._require(
                container_id, "the command", argv, retry_for, COMMAND_TIMEOUT, shell=shell
            )
            warnings = ("a part before its last one has failed",) if status else shell.warnings
            passed.append("; ".join(("the command", *warnings)))
        return Passed(f"the service passed {' and '.join(passed)}", warnings)

    async def _status_of(self, container_id: str, argv: Sequence[str]) -> int | None:
        with suppress(EngineError, NotFound):  # the command fails too, and says why
            exec_id = await self._engine.execute(container_id, argv)
            return await self._engine.wait_exit_code(exec_id, START_TIME)
        return None

    async def _require(
        self,
        container_id: str,
        description: str,
        argv: Sequence[str],
        retry_for: float,
        run_limit: float,
        *,
        shell: Shell | None = None,
    ) -> int | None:
        """Retry a command for ``retry_for`` seconds until it passes, and return its status.

        Raises FailedPrecondition.
        """
        deadline = trio.current_time() + retry_for
        while True:
            status = None
            output = ""
            outcome = f"did not end within {run_limit:g} s"
            try:
                exec_id = await self._engine.create_exec(container_id, argv)
                status, output = await run_attached(self._engine, exec_id, run_limit, _LAST_BYTES)
            except (EngineError, NotFound) as exc:
                outcome = f"could not be run: {exc.message}"
            if status == 0 or (shell and shell.is_partial_failure(status)):
                return status
            _require_running(convert.parse_container(await self._engine.inspect(container_id)))
            if trio.current_time() >= deadline:
                outcome = f"ended with status {status}" if status else outcome
                raise FailedPrecondition(f"{description} {outcome}", why=output)
            await trio.sleep(_RETRY)


def _start_time(check: HealthCheck) -> float:
    """Seconds until an engine would mark a starting container as unhealthy."""
    return max((check.start_period + check.retries * check.interval) / SECOND, START_TIME)


def _require_running(container: Container) -> None:
    if not container.running:
        cause = ", out of memory" if container.oom_killed else ""
        raise FailedPrecondition(
            f"the service ended on it with status {container.exit_code}{cause}"
        )
