"""``install``: what it creates, what it leaves alone, and that ``uninstall`` reverts it."""

import errno
import os
import stat

import pytest
from swarmlet import config
from swarmlet.cli.errors import CliError
from swarmlet.cli.system import install
from swarmlet.runtime import systemd


@pytest.fixture(autouse=True)
def booted(tmp_path, monkeypatch):
    """Pretend that systemd runs, and put ``systemctl`` and ``bash`` on the PATH."""
    monkeypatch.setattr(install.systemd, "BOOTED", tmp_path)
    monkeypatch.setattr(install, "sync_installation", lambda: None)  # the real disks are busy
    for program in ("systemctl", "bash"):
        (tmp_path / program).touch(mode=0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{tmp_path / 'root'}")
    return tmp_path


@pytest.fixture
def no_docker_socket(monkeypatch):
    """Hide the Docker Engine of the machine that runs the tests."""
    socket, lexists = config.DaemonConfig().engine_socket, os.path.lexists
    monkeypatch.setattr(os.path, "lexists", lambda path: path != socket and lexists(path))


def test_uninstall_takes_away_what_install_has_made(cli, machine):
    result = cli("install")
    assert result.status == 0, result.err
    places = machine.places
    assert f"ExecStart={systemd.program_path()} daemon" in places.unit.read_text()
    assert places.links[0].readlink() == systemd.program_path()
    assert (places.manual.parent / "swarmlet-node-ls.1").exists()
    assert "complete " in places.completions["bash"].read_text()
    assert not places.completions["no-such-shell"].exists()
    assert machine.managed == [
        "daemon-reload",
        "enable swarmletd.service",
        "start swarmletd.service",
    ]
    places.state.mkdir(exist_ok=True)
    (places.state / "sources").touch()  # every daemon writes it
    assert cli("uninstall", "--yes").status == 0
    assert list(places.unit.parent.iterdir()) == []


def test_install_syncs_the_program_before_writing_the_unit_and_everything_before_the_start(
    cli, machine, monkeypatch
):
    def sync():
        machine.managed.append("sync all" if machine.places.unit.exists() else "sync program")

    monkeypatch.setattr(install, "sync_installation", sync)
    assert cli("install").status == 0
    steps = [step.removesuffix(" swarmletd.service") for step in machine.managed]
    assert steps == ["sync program", "daemon-reload", "enable", "sync all", "start"]
    assert machine.places.unit.stat().st_mode & 0o777 == 0o644


def test_the_earlier_unit_file_stays_if_the_new_one_cannot_be_synced_to_disk(
    cli, machine, monkeypatch
):
    def fsync(fd):
        if stat.S_ISREG(os.fstat(fd).st_mode):
            raise OSError(errno.EIO, "Input/output error")

    machine.places.unit.write_text("earlier")
    monkeypatch.setattr(os, "fsync", fsync)
    assert f"{machine.places.unit} cannot be written" in cli("install").err
    assert machine.places.unit.read_text() == "earlier"


def test_the_service_starts_after_the_network_mounts_that_tasks_may_use(cli, machine):
    assert cli("install").status == 0
    assert "After=remote-fs.target" in machine.places.unit.read_text().splitlines()


def test_nightly_upgrades_are_told_not_to_restart_the_daemon(cli, machine):
    assert cli("install").status == 0
    lines = machine.places.restart_exception.read_text().splitlines()
    assert r"$nrconf{override_rc}{qr(^swarmletd\.service$)} = 0;" in lines


def test_an_upgrade_restarts_no_daemon(cli, machine):
    """Upgrading all machines at once would otherwise lose the quorum."""
    cli("install")
    old = machine.places.manual.parent / "swarmlet-of-yesterday.1"
    old.touch()
    machine.managed.clear()
    again = cli("install")
    assert again.status == 0
    assert "sudo systemctl restart swarmletd" in again.err
    assert machine.managed == ["daemon-reload", "enable swarmletd.service"]
    assert not old.exists()


@pytest.mark.parametrize(
    ("programs", "settings", "engine"),
    [
        ("podman", "", "podman"),
        ("podman", 'log_level = "debug"', "podman"),
        ("podman", 'engine_socket = "/srv/docker.sock"', "docker"),
        ("podman dockerd", 'engine_socket = "/run/podman/podman.sock"', "podman"),
        ("podman dockerd", "", "docker"),
        ("", "", "docker"),
    ],
)
@pytest.mark.usefixtures("no_docker_socket")
def test_the_service_uses_and_starts_the_engine_of_the_machine(
    cli, machine, booted, *, programs, settings, engine
):
    places = machine.places
    for program in programs.split():
        (booted / program).touch(mode=0o755)
    if settings:
        places.config.parent.mkdir()
        places.config.write_text(settings)
    assert cli("install").status == 0
    assert config.load({}, {}, places.config).config.engine_socket.endswith(f"/{engine}.sock")
    wanted = {"podman": "podman.socket", "docker": "docker.service"}[engine]
    assert f"Wants=network-online.target {wanted}\n" in places.unit.read_text()
    assert not settings or settings in places.config.read_text()
    assert places.podman_order.exists() == (engine == "podman")


@pytest.mark.usefixtures("no_docker_socket")
def test_podmans_containers_stop_after_the_daemon_until_it_is_uninstalled(cli, machine, booted):
    (booted / "podman").touch(mode=0o755)
    folder = machine.places.unit.parent / "libpod-.scope.d"
    assert cli("install").status == 0
    assert (folder / "swarmlet.conf").read_text().endswith("[Unit]\nBefore=swarmletd.service\n")
    assert cli("uninstall", "--yes").status == 0
    assert not folder.exists()


@pytest.mark.usefixtures("no_docker_socket")
def test_install_keeps_the_engine_of_a_cluster_member(cli, machine, booted):
    """Docker may be missing only because it is being upgraded."""
    (booted / "podman").touch(mode=0o755)
    machine.install(member=True, running=False)
    assert cli("install").status == 0
    assert not machine.places.config.exists()


def test_install_does_not_replace_another_program_named_swarmlet(cli, machine):
    machine.places.links[0].write_text("#!/bin/sh")
    result = cli("install")
    assert result.status == 1
    assert f"{machine.places.links[0]} is another program" in result.err
    assert not machine.places.unit.exists()


def test_install_links_the_program_into_roots_path(cli, machine, monkeypatch, booted):
    elsewhere = machine.places.links[1]
    elsewhere.parent.mkdir()
    monkeypatch.setenv("PATH", f"{booted}:{elsewhere.parent}")
    assert cli("install").status == 0
    assert elsewhere.is_symlink()
    assert not machine.places.links[0].exists()
    # With another PATH, no link may be left that points to an earlier program.
    elsewhere.unlink()
    elsewhere.symlink_to("/opt/earlier/bin/swarmlet")
    monkeypatch.setenv("PATH", f"{booted}:{machine.places.links[0].parent}")
    assert cli("install").status == 0
    assert {link.readlink() for link in machine.places.links} == {systemd.program_path()}


def test_install_names_a_file_that_it_cannot_write(cli, machine):
    machine.places.unit.mkdir()
    result = cli("install")
    assert result.status == 1
    assert f"{machine.places.unit} cannot be written" in result.err


def test_install_refuses_while_a_daemon_runs_outside_systemd(cli, machine):
    machine.places.socket.parent.mkdir()
    machine.start()
    result = cli("install")
    assert result.status == 1
    assert "that systemd did not start" in result.err
    assert not machine.places.unit.exists()


def test_install_into_a_disk_image_only_enables_the_service(cli, machine, monkeypatch, booted):
    monkeypatch.setattr(install.systemd, "BOOTED", booted / "no")
    result = cli("install")
    assert (result.status, machine.managed[-1]) == (0, "enable swarmletd.service")
    assert "when this machine boots" in result.err


def test_without_systemd_or_root_nothing_is_changed(cli, machine, monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    refused = cli("install")
    assert (refused.status, "no systemd" in refused.err) == (1, True)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    refused = cli("install")
    assert refused.status == 7
    assert f"sudo {systemd.program_path()} install" in refused.err
    assert list(machine.places.unit.parent.iterdir()) == []


def test_systemctl_only_enables_and_disables_units_while_systemd_does_not_run(booted, monkeypatch):
    calls = booted / "told"
    (booted / "systemctl").write_text(f'#!/bin/sh\necho "$*" >>{calls}\n[ "$1" != stop ]\n')
    install.systemctl("start", "one")
    with pytest.raises(CliError, match="systemctl stop one failed"):
        install.systemctl("stop", "one")
    monkeypatch.setattr(install.systemd, "BOOTED", booted / "no")
    install.systemctl("start", "two")
    install.systemctl("disable", "--now", "two")
    assert calls.read_text().splitlines() == ["start one", "stop one", "disable two"]
    monkeypatch.setenv("PATH", "/nowhere")
    install.systemctl("disable", "three")  # a unit without a service manager does nothing
