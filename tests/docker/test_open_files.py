"""The default limit of open files, with a real engine."""

from swarmlet.engine.client import Engine
from swarmlet.engine.core.convert import create_body
from swarmlet.engine.open_files import MOST_FILES, PROBE_NAME, DefaultOpenFiles
from swarmlet.model.specs import Ulimit

from tests.docker.host import EngineHost
from tests.rig import task

SHOW = ("sh", "-c", "ulimit -Sn; ulimit -Hn")


async def limits(host: EngineHost, default: DefaultOpenFiles, *ulimits: Ulimit) -> list[int]:
    """The soft and the hard limit that a task's process has."""
    engine, assignment = Engine(host.socket), task(*SHOW, ulimits=ulimits)
    body = create_body(assignment)
    await default.add_to(body, (await engine.incarnation()).name)
    container = await engine.create(assignment.name, body)
    shown = host.docker("start", "--attach", container).stdout
    await engine.remove(container)
    return [int(number) for number in shown.split()]


async def test_a_task_gets_all_the_open_files_that_its_engine_can_grant(doomed_host):
    doomed_host.stop()
    doomed_host.start(launcher="prlimit --nofile=1024:5000")
    _, granted = doomed_host.docker("run", "--rm", "busybox:lab", *SHOW).stdout.split()
    default = DefaultOpenFiles(Engine(doomed_host.socket))
    other_limit = Ulimit(name="core", soft=0, hard=0)
    assert await limits(doomed_host, default, other_limit) == [min(int(granted), MOST_FILES)] * 2
    assert PROBE_NAME.encode() not in doomed_host.docker("ps", "--all").stdout


async def test_the_limits_of_the_service_and_of_the_engines_settings_come_first(doomed_host):
    default = DefaultOpenFiles(Engine(doomed_host.socket))
    own = Ulimit(name="nofile", soft=100, hard=200)
    assert await limits(doomed_host, default, own) == [100, 200]
    assert await limits(doomed_host, default) != [300, 400]
    doomed_host.stop()
    doomed_host.start(options="--default-ulimit nofile=300:400")
    assert await limits(doomed_host, default) == [300, 400]
    assert await limits(doomed_host, default, own) == [100, 200]
