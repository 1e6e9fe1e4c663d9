"""The agent's task worker, tested against a real Docker Engine."""

import contextlib
import json
from functools import partial
from typing import Any

import msgspec
import pytest
import trio
from swarmlet.engine.core.convert import create_body
from swarmlet.errors import EngineError, NotFound
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import (
    BindOptions,
    DnsConfig,
    Driver,
    HealthConfig,
    Mount,
    PortConfig,
    Privileges,
    ResourceRequirements,
    Resources,
    Seccomp,
    TmpfsOptions,
    Ulimit,
    VolumeOptions,
)

from tests.docker.host import EngineHost
from tests.rig import Rig, running, task, wanting
from tests.waiting import eventually, eventually_async

TRAP = 'trap "exit 0" TERM; echo up; while :; do sleep 0.05; done'


@pytest.fixture
async def rig(engine_host, tmp_path):
    async with running(engine_host.socket, tmp_path) as rig:
        yield rig
        rig.assign(full=True)
        await eventually(lambda: not rig.task_ids() and rig.is_cleaned_up())


def output(host: EngineHost, container: str) -> str:
    return host.docker("logs", container).stdout.decode()


async def test_a_task_becomes_a_running_container_step_by_step(rig):
    assignment = task()
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.RUNNING)
    assert rig.states(assignment.task_id) == [
        TaskState.ACCEPTED,
        TaskState.PREPARING,
        TaskState.READY,
        TaskState.STARTING,
        TaskState.RUNNING,
    ]
    shown = await rig.inspect(assignment)
    assert status.container is not None
    assert (status.container.container_id, status.container.pid) == (
        shown["Id"],
        shown["State"]["Pid"],
    )
    assert shown["Name"] == f"/web.{assignment.slot}.{assignment.task_id}"
    assert shown["HostConfig"]["RestartPolicy"]["Name"] == "no"
    assert {k: v for k, v in shown["Config"]["Labels"].items() if k.startswith("com.docker")} == {
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.id": assignment.task_id,
        "com.docker.swarm.task.name": assignment.name,
        "com.docker.swarm.node.id": assignment.node_id,
        "com.docker.swarm.service.id": assignment.service_id,
        "com.docker.swarm.service.name": "web",
    }


async def test_a_task_held_at_ready_starts_when_its_desired_state_is_running(rig):
    assignment = task(desired=TaskState.READY)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.READY)
    assert (await rig.inspect(assignment))["State"]["Status"] == "created"
    rig.assign(wanting(assignment, TaskState.RUNNING))
    await rig.until(assignment, TaskState.RUNNING)


# --- the container spec ---------------------------------------------------------------------------


async def shown(rig: Rig, *args: str, **spec: Any) -> tuple[Any, Any]:
    assignment = task(*args, **spec)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    inspected = await rig.inspect(assignment)
    return inspected["Config"], inspected["HostConfig"]


async def output_of(rig: Rig, host: EngineHost, *args: str, **spec: Any) -> str:
    """Run a task to completion and return its container's output."""
    assignment = task(*args, **spec)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.COMPLETE)
    return output(host, assignment.name)


async def test_a_task_without_ulimits_gets_a_limit_of_open_files(rig):
    assignment = task()
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    (limit,) = (await rig.inspect(assignment))["HostConfig"]["Ulimits"]
    assert limit["Name"] == "nofile"
    assert limit["Soft"] == limit["Hard"] > 1024


async def test_user_hostname_environment_and_ulimits_reach_the_process(rig, engine_host):
    text = await output_of(
        rig,
        engine_host,
        "sh",
        "-c",
        "id -u; id -G; hostname; echo $COLOR; cat /proc/self/limits | grep 'open files'; ls -ld .; "
        "cat /proc/sys/net/ipv4/ip_default_ttl; cat /proc/self/oom_score_adj",
        user="1000:1001",
        groups=("2000",),
        hostname="box",
        env=("COLOR=red",),
        dir="/www/deep",
        ulimits=(Ulimit(name="nofile", soft=100, hard=200),),
        sysctls={"net.ipv4.ip_default_ttl": "42"},
        oom_score_adj=300,
    )
    lines = text.splitlines()
    assert lines[0] == "1000"
    assert set(lines[1].split()) == {"1001", "2000"}
    assert lines[2:4] == ["box", "red"]
    assert lines[4].split()[3:5] == ["100", "200"]
    assert lines[6:8] == ["42", "300"]


async def test_arguments_follow_the_images_entry_point_and_a_command_replaces_it(rig, engine_host):
    assert await output_of(rig, engine_host, "mine", image="busybox:entry") == "entry mine\n"
    text = await output_of(rig, engine_host, "b", image="busybox:entry", command=("echo", "a"))
    assert text == "a b\n"


async def test_resource_limits_and_isolation_settings_reach_the_container(rig):
    limits = Resources(nano_cpus=500_000_000, memory_bytes=64 << 20, pids=50)
    _, host = await shown(
        rig,
        resources=ResourceRequirements(limits=limits, reservations=Resources(memory_bytes=1 << 20)),
        capability_add=("CAP_NET_ADMIN",),
        capability_drop=("CAP_MKNOD",),
        privileges=Privileges(no_new_privileges=True, seccomp=Seccomp(mode="unconfined")),
        init=True,
        read_only=True,
        dns_config=DnsConfig(nameservers=("10.1.2.3",), search=("lab",), options=("ndots:2",)),
        hosts=("10.9.8.7 db db.lab",),
    )
    assert (host["NanoCpus"], host["Memory"], host["PidsLimit"]) == (500_000_000, 64 << 20, 50)
    assert host["MemoryReservation"] == 0
    assert host["CapAdd"] == ["CAP_NET_ADMIN"]
    assert host["CapDrop"] == ["CAP_MKNOD"]
    assert set(host["SecurityOpt"]) == {"no-new-privileges:true", "seccomp=unconfined"}
    assert host["Init"] is True
    assert host["ReadonlyRootfs"] is True
    assert (host["Dns"], host["DnsSearch"], host["DnsOptions"]) == (
        ["10.1.2.3"],
        ["lab"],
        ["ndots:2"],
    )
    assert host["ExtraHosts"] == ["db:10.9.8.7", "db.lab:10.9.8.7"]


async def test_labels_set_devices_shm_size_and_security_options(rig, engine_host):
    text = await output_of(
        rig,
        engine_host,
        *(
            "sh",
            "-c",
            "test -c /dev/mine && df -k /dev/shm | tail -1; ls /dev | grep -c loop || true",
        ),
        labels={
            "swarmlet.devices": "/dev/null:/dev/mine",
            "swarmlet.shm-size": "8m",
            "swarmlet.security-opt": "no-new-privileges",
        },
    )
    size, loops = text.splitlines()
    assert size.split()[1] == str(8 * 1024)
    assert loops == "0"


async def test_labels_tty_and_log_driver_reach_the_container(rig):
    assignment = task(
        labels={"team": "x", "com.docker.swarm.task.id": "forged"}, tty=True, open_stdin=True
    )
    spec = msgspec.structs.replace(
        assignment.spec, log_driver=Driver(name="json-file", options={"max-size": "1m"})
    )
    assignment = msgspec.structs.replace(assignment, spec=spec)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    inspected = await rig.inspect(assignment)
    config = inspected["Config"]
    assert config["Labels"]["team"] == "x"
    assert config["Labels"]["com.docker.swarm.task.id"] == assignment.task_id
    assert config["Tty"]
    assert config["OpenStdin"]
    assert inspected["HostConfig"]["LogConfig"] == {
        "Type": "json-file",
        "Config": {"max-size": "1m"},
    }


async def test_bind_volume_and_tmpfs_mounts_work(rig, engine_host, tmp_path):
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared/hello").write_text("from outside")
    volume = Mount(
        type="volume",
        source="kept",
        target="/kept",
        volume_options=VolumeOptions(labels={"tier": "gold"}, driver_config=Driver(name="local")),
    )
    text = await output_of(
        rig,
        engine_host,
        "sh",
        "-c",
        "cat /shared/hello; echo; echo no > /shared/x || echo read-only; echo v > /kept/file; "
        "cat /data/seed; ls /empty; grep ' /scratch ' /proc/mounts; ls -ld /scratch",
        mounts=(
            Mount(
                type="bind",
                source=str(tmp_path / "shared"),
                target="/shared",
                read_only=True,
                bind_options=BindOptions(propagation="rprivate"),
            ),
            volume,
            Mount(type="volume", source="seeded", target="/data"),
            Mount(
                type="tmpfs",
                target="/scratch",
                tmpfs_options=TmpfsOptions(size_bytes=1 << 20, mode=0o700),
            ),
        ),
    )
    assert text.startswith("from outside\nread-only\nseed")
    assert "size=1024k" in text
    assert "drwx------" in text
    made = json.loads(engine_host.docker("volume", "inspect", "kept").stdout)
    assert made[0]["Labels"] == {"tier": "gold"}
    again = await output_of(rig, engine_host, "cat", "/kept/file", mounts=(volume,))
    assert again == "v\n"
    empty = Mount(
        type="volume", source="", target="/data", volume_options=VolumeOptions(no_copy=True)
    )
    assert await output_of(rig, engine_host, "ls", "/data", mounts=(empty,)) == ""


async def test_host_ports_are_bound_and_a_taken_port_fails_the_task(rig, engine_host):
    port = PortConfig(target_port=80, published_port=18080, publish_mode="host", protocol="tcp")
    first, second = task(ports=(port,)), task(ports=(port,))
    rig.assign(first)
    await rig.until(first, TaskState.RUNNING)
    bound = (await rig.inspect(first))["HostConfig"]["PortBindings"]
    assert bound == {"80/tcp": [{"HostIp": "", "HostPort": "18080"}]}
    rig.assign(second)
    status = await rig.until(second, TaskState.FAILED)
    assert "port is already allocated" in status.err


# --- ends -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("check", [None, HealthConfig(test=("CMD", "true"))])
async def test_exit_code_decides_between_complete_and_failed(rig, check):
    """With a health check too, though the engine then calls both containers unhealthy."""
    good = task("true", healthcheck=check)
    bad = task("sh", "-c", "exit 3", healthcheck=check)
    rig.assign(good, bad)
    status = await rig.until(good, TaskState.COMPLETE)
    assert (status.message, status.err) == ("finished", "")
    status = await rig.until(bad, TaskState.FAILED)
    assert status.err == "task: non-zero exit (3)"
    assert status.container is not None
    assert status.container.exit_code == 3


async def test_a_missing_program_gives_exit_code_127(rig):
    assignment = task("/nope")
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.message == "starting"
    assert status.err.startswith("starting container failed: ")
    assert status.container is not None
    assert status.container.exit_code == 127


async def test_a_killed_container_is_reported_at_once(rig):
    assignment = task()
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    await rig.kill(assignment)
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.err == "task: non-zero exit (137)"


async def test_an_out_of_memory_kill_is_named_in_the_task_error(rig, engine_host):
    """The engine misses a kill that comes together with the container's start or end."""
    assignment = task(resources=ResourceRequirements(limits=Resources(memory_bytes=32 << 20)))
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    engine_host.docker("exec", assignment.name, "tail", "/dev/zero", check=False)
    events = (
        "events",
        "--since=10m",
        "--until=0s",
        "-f=event=oom",
        f"-f=container={assignment.name}",
    )
    await eventually(lambda: engine_host.docker(*events).stdout)
    engine_host.docker(
        "kill", assignment.name, check=False
    )  # unless the kernel took both processes
    status = await rig.until(assignment, TaskState.FAILED)
    assert "out of memory" in status.err
    assert status.container is not None
    assert status.container.oom_killed


async def test_stop_sends_the_signal_and_waits_for_the_end(rig, engine_host):
    trap = 'trap "echo asked; exit 0" USR1; echo up; while :; do sleep 0.05; done'
    assignment = task("sh", "-c", trap, stop_signal="SIGUSR1", stop_grace_period=20_000_000_000)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    await eventually(lambda: "up" in output(engine_host, assignment.name))
    rig.assign(wanting(assignment, TaskState.SHUTDOWN))
    status = await rig.until(assignment, TaskState.SHUTDOWN)
    assert status.container is not None
    assert status.container.exit_code == 0
    assert "asked" in output(engine_host, assignment.name), "ended containers stay for their logs"


async def test_a_container_is_killed_after_its_grace_period(rig):
    deaf = 'trap "" TERM; while :; do sleep 0.05; done'
    assignment = task("sh", "-c", deaf, stop_grace_period=1_000_000_000)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    rig.assign(wanting(assignment, TaskState.SHUTDOWN))
    status = await rig.until(assignment, TaskState.SHUTDOWN)
    assert status.container is not None
    assert status.container.exit_code == 137


async def test_an_unassigned_task_loses_its_container(rig):
    assignment = task(stop_grace_period=0, mounts=(Mount(type="volume", target="/anonymous"),))
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    (mount,) = (await rig.inspect(assignment))["Mounts"]
    rig.assign(gone=(assignment.task_id,))
    await eventually(lambda: assignment.task_id not in rig.task_ids() and rig.is_cleaned_up())
    with pytest.raises(NotFound):
        await rig.inspect(assignment)
    assert mount["Name"]


async def test_a_task_is_reported_running_only_once_it_is_healthy(rig, engine_host):
    check = HealthConfig(
        test=("CMD", "ls", "/tmp/well"), interval=100_000_000, retries=1000, timeout=5_000_000_000
    )
    assignment = task(healthcheck=check)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.STARTING)
    await eventually_async(lambda: _probed(rig, assignment.name))
    assert TaskState.RUNNING not in rig.states(assignment.task_id)
    engine_host.docker("exec", assignment.name, "sh", "-c", "echo > /tmp/well")
    await rig.until(assignment, TaskState.RUNNING)


async def _probed(rig: Rig, name: str) -> bool:
    # STARTING is reported before the engine starts the container: it has no health until then.
    health = (await rig.engine.inspect(name))["State"].get("Health") or {}
    return bool(health.get("Log"))


async def test_an_unhealthy_container_is_stopped_and_its_task_fails(rig):
    check = HealthConfig(
        test=("CMD", "false"), interval=100_000_000, retries=2, timeout=5_000_000_000
    )
    assignment = task("sh", "-c", TRAP, healthcheck=check)
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.err.endswith("dockerexec: unhealthy container")
    assert status.failed_check.startswith("health check failed (exit code 1)")
    assert not (await rig.inspect(assignment))["State"]["Running"]


# --- refusals -------------------------------------------------------------------------------------


async def test_a_missing_image_rejects_the_task(rig):
    assignment = task(image="nobody/has-this:1")
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.REJECTED)
    assert status.err.startswith("No such image: nobody/has-this:1")


async def test_a_bad_mount_rejects_the_task(rig):
    assignment = task(mounts=(Mount(type="bind", source="/does/not/exist", target="/x"),))
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.REJECTED)
    assert "bind source path does not exist" in status.err


async def test_a_missing_command_fails_the_task(rig):
    assignment = task("no-such-program")
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.FAILED)
    assert "no-such-program" in status.err


# --- restarts of the daemon -----------------------------------------------------------------------


async def test_a_restarted_daemon_adopts_running_containers(engine_host, tmp_path):
    assignment = task()
    async with running(engine_host.socket, tmp_path) as rig:
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
        before = await rig.inspect(assignment)
    async with running(engine_host.socket, tmp_path, full=False) as rig:
        rig.assign(assignment, full=True)
        await rig.until(assignment, TaskState.RUNNING)
        after = await rig.inspect(assignment)
        assert after["Id"] == before["Id"]
        assert after["State"]["StartedAt"] == before["State"]["StartedAt"]
        await _clear(rig)


async def test_a_daemon_without_stored_state_adopts_containers_by_their_labels(
    engine_host, tmp_path
):
    assignment, made, unknown = task(), task(), task(stop_grace_period=0)
    async with running(engine_host.socket, tmp_path / "a") as rig:
        rig.assign(assignment, unknown, wanting(made, TaskState.READY))
        await rig.until(assignment, TaskState.RUNNING)
        await rig.until(unknown, TaskState.RUNNING)
        await rig.until(made, TaskState.READY)
        before = await rig.inspect(assignment)
    async with running(engine_host.socket, tmp_path / "b", full=False, alone_after=0.1) as rig:
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
        assert (await rig.inspect(unknown))["State"]["Running"], "only a full set may end it"
        rig.assign(assignment, made, full=True)
        await rig.until(made, TaskState.RUNNING)
        await eventually_async(lambda: _absent(rig, unknown.name))
        after = await rig.inspect(assignment)
        assert after["State"]["StartedAt"] == before["State"]["StartedAt"]
        await _clear(rig)


async def test_an_exit_while_the_daemon_was_down_is_reported_with_its_code(engine_host, tmp_path):
    assignment = task("sh", "-c", 'trap "exit 5" TERM; echo up; while :; do sleep 0.05; done')
    async with running(engine_host.socket, tmp_path) as rig:
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
    await eventually(lambda: "up" in output(engine_host, assignment.name))
    engine_host.docker("kill", "-s", "TERM", assignment.name)
    engine_host.docker("wait", assignment.name)
    async with running(engine_host.socket, tmp_path, full=False) as rig:
        rig.assign(assignment, full=True)
        status = await rig.until(assignment, TaskState.FAILED)
        assert status.err == "task: non-zero exit (5)"
        await _clear(rig)


async def test_containers_not_created_by_swarmlet_are_left_alone(engine_host, tmp_path):
    name = "others"
    engine_host.docker(
        "run", "-d", "--name", name, "--label", "com.docker.swarm.task.id=x", "busybox:lab",
        "sleep", "1000000",
    )  # fmt: skip
    assignment = task(stop_grace_period=0)
    async with running(engine_host.socket, tmp_path) as rig:
        rig.assign(assignment, full=True)
        await rig.until(assignment, TaskState.RUNNING)
        await _clear(rig)
        assert (await rig.engine.inspect(name))["State"]["Running"]
    engine_host.docker("rm", "-f", name)


async def test_a_replaced_task_stops_before_the_new_one_of_its_slot_starts(engine_host, tmp_path):
    old = task("sh", "-c", TRAP, slot=7777)
    new = task("sh", "-c", TRAP, slot=7777)
    async with running(engine_host.socket, tmp_path) as rig:
        rig.assign(old)
        await rig.until(old, TaskState.RUNNING)
        before = rig.container_id(old)
        rig.assign(new, full=True)
        await rig.until(new, TaskState.RUNNING)
        with contextlib.suppress(NotFound):
            assert not (await rig.engine.inspect(before))["State"]["Running"]
        await _clear(rig)


async def _absent(rig: Rig, name: str) -> bool:
    try:
        await rig.engine.inspect(name)
    except NotFound:
        return True
    return False


async def _clear(rig: Rig) -> None:
    rig.assign(full=True)
    await eventually(lambda: not rig.task_ids() and rig.is_cleaned_up())


async def test_a_task_adopts_the_container_that_was_already_created_for_it(engine_host, tmp_path):
    """The daemon was killed after the engine created the container, and before recording it."""
    assignment = task()
    # As after a boot, no full assignment has arrived yet, so the container has no owner.
    async with running(engine_host.socket, tmp_path, full=False) as rig:
        container_id = await rig.engine.create(assignment.name, create_body(assignment))
        with pytest.raises(EngineError):
            await rig.engine.create(assignment.name, create_body(assignment))
        rig.assign(assignment, full=True)
        await rig.until(assignment, TaskState.RUNNING)
        assert rig.container_id(assignment) == container_id
        await _clear(rig)


# --- the engine and the host go down --------------------------------------------------------------


async def test_tasks_of_a_host_that_lost_power_start_again_in_place(doomed_host, tmp_path):
    assignment, done = task(), task("true")
    ended = task()
    async with running(doomed_host.socket, tmp_path) as rig:
        rig.assign(assignment, done, ended)
        await rig.until(assignment, TaskState.RUNNING)
        await rig.until(done, TaskState.COMPLETE)
        await rig.until(ended, TaskState.RUNNING)
        await rig.kill(ended)
        await rig.until(ended, TaskState.FAILED)
        before = await rig.inspect(assignment)
    doomed_host.kill()
    doomed_host.boot()
    async with running(doomed_host.socket, tmp_path, full=False, alone_after=0) as rig:
        await eventually_async(lambda: _runs_anew(rig, assignment.name, before))
        await rig.until(assignment, TaskState.RUNNING)
        assert rig.status(done.task_id).state is TaskState.COMPLETE
        assert rig.status(ended.task_id).state is TaskState.FAILED
        assert not (await rig.inspect(ended))["State"]["Running"]


async def _runs_anew(rig: Rig, name: str, before: Any) -> bool:
    now = await rig.engine.inspect(name)
    assert now["Id"] == before["Id"]
    later: bool = now["State"]["StartedAt"] > before["State"]["StartedAt"]
    return now["State"]["Running"] and later


@pytest.mark.parametrize("how", ["stop", "kill_engine", "kill"])
async def test_tasks_are_started_again_when_their_engine_comes_back(doomed_host, tmp_path, how):
    """The daemon keeps running while its engine goes down and comes back."""
    quick = task("sh", "-c", TRAP)
    deaf = task(stop_grace_period=1_000_000_000)
    async with running(doomed_host.socket, tmp_path) as rig:
        rig.assign(quick, deaf)
        await rig.until(quick, TaskState.RUNNING)
        await rig.until(deaf, TaskState.RUNNING)
        before = {assignment.name: await rig.inspect(assignment) for assignment in (quick, deaf)}
        await _in_thread(getattr(doomed_host, how))
        both = {quick.task_id, deaf.task_id}
        if how != "kill_engine":  # its containers go on until its successor ends them
            await eventually(lambda: rig.places.halted == both, what="nobody is sent to them")
            assert all(rig.status(task_id).halted for task_id in both)
        await _in_thread(doomed_host.boot if how == "kill" else doomed_host.start)
        for assignment in (quick, deaf):
            await eventually_async(
                partial(_runs_anew, rig, assignment.name, before[assignment.name])
            )
            assert max(rig.states(assignment.task_id)) is TaskState.RUNNING
            await eventually(
                lambda assignment=assignment: not rig.status(assignment.task_id).halted
            )
        assert (rig.places.ever_halted, rig.places.halted) == (both, frozenset())


async def _in_thread(call: Any) -> None:
    await trio.to_thread.run_sync(call)
