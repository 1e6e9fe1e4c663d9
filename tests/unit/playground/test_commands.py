"""The command lines that run programs in a playground's host."""

from pathlib import Path

import msgspec
from swarmlet.playground import commands, wiring
from swarmlet.playground.layout import PlaygroundLayout
from swarmlet.playground.state import PlaygroundRecord

LAYOUT = PlaygroundLayout("lab")
HOST = LAYOUT.host("m1")
RECORD = PlaygroundRecord("lab", "10.99.0.0/24", "10.99.0.254", (), "/data")


def test_an_engine_has_folders_sockets_and_cgroups_of_its_own():
    argv = commands.engine_command(RECORD, HOST)
    assert argv[0] == "dockerd"
    assert "--host=unix:///run/swarmlet-playground/lab/m1/docker.sock" in argv
    assert "--cgroup-parent=/swarmlet-playground/lab/m1/containers" in argv
    own = ("--data-root", "--exec-root", "--pidfile", "--config-file")
    assert all("/lab/m1/" in word for word in argv if word.startswith(own))


def test_a_host_may_have_another_engine():
    record = msgspec.structs.replace(RECORD, engines={"m1": "/opt/docker/dockerd"})
    assert commands.engine_command(record, HOST)[0] == "/opt/docker/dockerd"
    assert commands.engine_command(RECORD, HOST)[0] == "dockerd"


def test_engine_arguments_come_last_so_that_they_win():
    record = msgspec.structs.replace(RECORD, engine_args=("--live-restore", "--debug"))
    assert commands.engine_command(record, HOST)[-2:] == ["--live-restore", "--debug"]


def test_the_daemon_command_has_the_paths_and_address_of_its_host():
    assert commands.daemon_command(["swarmlet", "daemon"], HOST, "10.99.0.1") == [
        "swarmlet",
        "daemon",
        "--state-dir=/var/lib/swarmlet-playground/lab/m1/swarmlet",
        "--socket=/run/swarmlet-playground/lab/m1/swarmlet.sock",
        "--engine-socket=/run/swarmlet-playground/lab/m1/docker.sock",
        "--advertise-addr=10.99.0.1",
        "--log-format=console",
        "--config=/var/lib/swarmlet-playground/lab/m1/swarmletd.toml",
    ]


def test_a_command_joins_the_hosts_cgroup_before_entering_its_namespaces():
    """In the opposite order, a simulated power cut in between would miss the process."""
    argv = commands.nsenter_command(LAYOUT, HOST, ["true"], procs=Path("/cg/procs"))
    assert argv.index("/cg/procs") < argv.index("nsenter") < argv.index("unshare")
    assert argv[-1] == "true"


def test_a_hosts_mounts_are_shared_as_on_a_real_machine():
    """Engines refuse ``/:/host:rslave`` otherwise, which every node exporter mounts."""
    [script] = [
        word
        for word in commands.nsenter_command(LAYOUT, HOST, ["true"], procs=Path("/cg/procs"))
        if "mount --bind" in word
    ]
    assert script.index("mount --make-rshared /") < script.index("mount --bind")


def test_a_partition_drops_frames_in_both_directions_and_replaces_an_earlier_one():
    script = wiring.partition_script(LAYOUT, RECORD, [["m1", "w1"], ["m2"]])
    tag = LAYOUT.tag
    assert f'iifname {{ "sl{tag}-m1", "sl{tag}-w1" }} oifname {{ "sl{tag}-m2" }} drop' in script
    assert f'iifname {{ "sl{tag}-m2" }} oifname {{ "sl{tag}-m1", "sl{tag}-w1" }} drop' in script
    assert script.index("delete table") < script.index("chain swl_partition")


def test_a_command_can_enter_the_namespaces_of_a_running_process():
    """Nothing is mounted again in that case."""
    procs = Path("/cgroup/procs")
    argv = commands.nsenter_command(
        LAYOUT, HOST, ["dockerd"], procs=procs, namespace_fds={"mnt": 7}
    )
    assert "--mount=/proc/self/fd/7" in argv
    assert not any("mount --bind" in word for word in argv)
    assert argv[-1] == "dockerd"
    assert "unshare" in commands.nsenter_command(LAYOUT, HOST, ["dockerd"], procs=procs)
