"""Runs a task's hooks in its container, one after the other."""

import math
from collections.abc import Callable, Sequence
from typing import Final

import trio

from swarmlet.agent.core.check_report import with_output
from swarmlet.agent.tasks.store import TaskHandle
from swarmlet.engine.client import Engine, run_attached
from swarmlet.engine.core.convert import stop_seconds
from swarmlet.errors import EngineError, NotFound
from swarmlet.model.hooks import POST_START, PRE_STOP, Hook, hooks_of

#: The end of a hook's output, which tells why it has failed.
_KEPT: Final = slice(-4096, None)

#: The engine's HTTP status for a container that is paused, or has ended.
_CONFLICT: Final = 409


class HookRunner:
    """Runs the ``post_start`` and ``pre_stop`` hooks of tasks.

    ``secrets_of`` gives the values to mask in the output of a failed hook, or None if they are
    unknown.
    """

    def __init__(
        self, engine: Engine, secrets_of: Callable[[TaskHandle], Sequence[str] | None]
    ) -> None:
        self._engine = engine
        self._secrets_of = secrets_of

    async def after_start(self, handle: TaskHandle) -> str | None:
        """Run the ``post_start`` hooks, and return why one has failed, or "".

        Returns None if the task must stop before the hooks end. Raises EngineError while the
        container is paused, and EngineUnavailable.
        """
        with trio.CancelScope() as scope:
            handle.preparing = scope
            try:
                return await self._run(handle, "post_start", hooks_of(handle.task.spec, POST_START))
            finally:
                handle.preparing = None
        return None

    async def before_stop(self, handle: TaskHandle) -> str:
        """Run the ``pre_stop`` hooks, and return why one has failed, or "".

        Raises EngineUnavailable. They get the time of the grace period, so that none holds up a
        drain or a reboot for ever.
        """
        seconds = stop_seconds(handle.task.spec)
        with trio.move_on_after(seconds):
            try:
                return await self._run(handle, "pre_stop", hooks_of(handle.task.spec, PRE_STOP))
            except EngineError as exc:
                return f"pre_stop could not run: {exc.message}"
        return f"pre_stop did not end within the stop_grace_period of {seconds:g}s"

    async def _run(self, handle: TaskHandle, key: str, hooks: Sequence[Hook]) -> str:
        for index, hook in enumerate(hooks):
            try:
                exec_id = await self._engine.create_exec(
                    handle.container_ref, hook.command, user=hook.user, folder=hook.working_dir
                )
                code, output = await run_attached(self._engine, exec_id, math.inf, _KEPT)
            except (EngineError, NotFound) as exc:
                if isinstance(exc, EngineError) and exc.status == _CONFLICT:
                    raise
                return f"{key}[{index}] could not run: {exc.message}"
            if code != 0:
                head = f"{key}[{index}] failed (exit code {code})"
                return with_output(head, output, self._secrets_of(handle))
        return ""
