"""scripts/install on fresh machines: which packages and which Python it chooses.

A machine is a folder of programs that is the whole PATH. Its fake package manager offers what the
distribution has.
"""

import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "install"
FUNCTIONS = "swarmlet/cli/machines/packages.sh"

#: Real programs that the script needs and every machine has.
TOOLS = "bash cat chmod cmp cut dirname grep ln mkdir mktemp rm sed sort touch"

#: A Python 3.{minor}. It can make an environment if it has ensurepip.
PYTHON = """#!/bin/sh
case "$*" in
  *ensurepip*) [ {minor} -ge 11 ] && {ensurepip} ;;
  *version_info*) echo {minor} ;;
  -V) echo Python 3.{minor}.0 ;;
  "-m venv"*)
    mkdir -p .venv/bin
    echo 3.{minor} >.venv/version
    for program in python pip swarmlet; do ln -sf {tool} .venv/bin/$program; done ;;
  *) exit 1 ;;
esac
"""

#: The package manager. Like Debian's, a package with a unit enables and starts it.
MANAGER = """#!/bin/sh
echo "$*" >>{root}/calls
if [ -e {root}/lock-$1 ]; then cat {root}/lock-$1 >&2; rm {root}/lock-$1; exit 100; fi
case "$0 $*" in
  *"apt-get update "*) [ ! -e {root}/mirror ] || cat {root}/mirror >{root}/offered ;;
  *"apt-cache show "*) # of a name that is only mentioned it prints nothing, and succeeds
    grep -x "$2" {root}/offered || true ;;
  *"dnf -q list "*) grep -qx "$3" {root}/offered ;;
  *" install "*)
    for package; do
      case $package in
        DPkg::Path=*) first=${{package#*=}}; PATH=${{first%%:*}}:$PATH ;;
        -* | install) ;;
        *) grep -qx "$package" {root}/offered || exit 1
           echo "$package" >>{root}/installed ;;
      esac
      case $package in docker.io | docker-registry | nginx | postgresql | prometheus)
        grep -qs "^$package.service " {root}/enabled ||
          echo "$package.service enabled enabled" >>{root}/enabled
        invoke-rc.d "$package" start && deb-systemd-invoke start "$package" || exit 1 ;;
      esac
      [ ! -e {root}/broken ] || ! grep -qx -e "$package" {root}/broken || exit 1
      [ ! -e "{root}/brings/$package" ] || ln -sf "{root}/brings/$package" {root}/bin/
    done
    for python in {root}/brings/python*; do
      name=${{python##*/}}
      ! grep -qsx -e "$name" -e "$name-venv" {root}/installed || ln -sf "$python" {root}/bin/$name
    done ;;
esac
"""

SYSTEMCTL = """#!/bin/sh
case $1 in
  list-unit-files) cat {root}/enabled ;;
  disable) sed -i "/^$3 /d" {root}/enabled ;;
esac
"""

#: /bin/true. As in the Rust coreutils, it does the job of the name under which it is called.
COREUTILS = '#!/bin/sh\n[ "${0##*/}" = true ]\n'

COMMON = "nftables iptables util-linux wireguard-tools wireguard-go busybox-static apparmor"


class Distribution(NamedTuple):
    """A fresh distribution: its python3's minor version (0: none) and the packages it offers."""

    manager: str
    python3: int
    offers: str


DEBIAN = f"{COMMON} ca-certificates iproute2 conntrack rsync restic docker.io"
DEBIAN_12 = Distribution("apt-get", 11, f"{DEBIAN} python3.11-venv")
DEBIAN_13 = Distribution("apt-get", 0, f"{DEBIAN} docker-cli python3.13-venv")
UBUNTU_22 = Distribution("apt-get", 10, f"{DEBIAN} python3.10-venv python3.11-venv")
UBUNTU_24 = Distribution("apt-get", 12, f"{DEBIAN} python3.12-venv")
ROCKY_9 = Distribution(
    "dnf", 9, "nftables iptables-nft iproute conntrack-tools util-linux wireguard-tools "
    "rsync python3.11 python3.12"
)  # fmt: skip
DOCKERS_OWN = "docker-ce docker-ce-cli containerd.io"
FOR_TESTS = (
    "docker-registry apache2-utils nginx pebble prometheus postgresql xfsprogs btrfs-progs "
    "knot fish zsh groff-base git sudo chromium"
)


class Machine:
    """A checkout on a machine whose only programs are those in ``bin``."""

    def __init__(self, root: Path, kind: Distribution, *more: str) -> None:
        self._root, self._bin = root, root / "bin"
        for folder in ("bin", "brings", "checkout/scripts"):
            (root / folder).mkdir(parents=True)
        for tool in TOOLS.split():
            (self._bin / tool).symlink_to(shutil.which(tool) or tool)
        self.program("id", "#!/bin/sh\necho 0\n")
        self.program("true")
        self.program("coreutils", COREUTILS)
        self.program("sleep")
        self.program("sync")
        self.program("systemctl", SYSTEMCTL.format(root=root))
        for name in ("invoke-rc.d", "deb-systemd-invoke"):
            self.program(name, f'#!/bin/sh\necho "$*" >>{root}/started\n')
        manager = MANAGER.format(root=root)
        for name in {"apt-get": ("apt-get", "apt-cache"), "dnf": ("dnf",)}[kind.manager]:
            self.program(name, manager)
        if kind.python3:
            self.program("python3", self.python(kind.python3, ensurepip=kind.manager == "dnf"))
        (root / "offered").write_text("\n".join([*kind.offers.split(), *more]) + "\n")
        for minor in (11, 12, 13):
            path = root / "brings" / f"python3.{minor}"
            path.write_text(self.python(minor, ensurepip=True))
            path.chmod(0o755)
        # Keep the script away from the real machine's programs and files.
        functions = (SCRIPT.parents[1] / FUNCTIONS).read_text()
        text = SCRIPT.read_text().replace(f"source {FUNCTIONS}\n", functions)
        assert "PATH=$PATH:/usr/sbin:/sbin\n" in text
        text = text.replace("/etc/swarmlet/", f"{root}/")
        text = text.replace("/usr/lib/postgresql/", f"{root}/postgresql/")
        text = text.replace("/var/lib/dpkg/updates/", f"{root}/journal")
        text = text.replace("/var/lib/swarmlet-stubs", f"{root}/stubs")
        text = text.replace("/bin/true", f"{self._bin}/coreutils")
        text = text.replace("/bin/busybox", "busybox")
        text = text.replace("/usr/bin/python3", f"{self._bin}/system-python")
        self.script = root / "checkout/scripts/install"
        self.script.write_text(text.replace("PATH=$PATH:/usr/sbin:/sbin\n", ""))
        for lock in ("requirements.lock", "requirements-dev.lock", "pyproject.toml"):
            (root / "checkout" / lock).touch()

    def python(self, minor: int, *, ensurepip: bool) -> str:
        word = "true" if ensurepip else "false"
        return PYTHON.format(minor=minor, ensurepip=word, tool=self._bin / "true")

    def program(self, name: str, text: str = "#!/bin/sh\n") -> None:
        (self._bin / name).write_text(text)
        (self._bin / name).chmod(0o755)

    def install(self, *options: str, system: str = "linux-gnu") -> subprocess.CompletedProcess[str]:
        command = [self._bin / "bash", self.script, *options]
        environment = {"PATH": str(self._bin), "OSTYPE": system}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def words(self, log: str) -> set[str]:
        """The words in one of the fakes' log files."""
        file = self._root / log
        return set(file.read_text().split()) if file.exists() else set()

    @property
    def installed(self) -> set[str]:
        """The installed packages, except those that depend on the real machine's kernel."""
        return self.words("installed") - {"wireguard-go", "busybox-static", "apparmor"}

    @property
    def environment(self) -> str:
        """The Python of ``.venv``."""
        return (self._root / "checkout/.venv/version").read_text().strip()


@pytest.mark.parametrize(
    ("kind", "package", "version"),
    [
        (DEBIAN_12, "python3.11-venv", "3.11"),
        (DEBIAN_13, "python3.13-venv", "3.13"),
        (UBUNTU_22, "python3.11-venv", "3.11"),
        (UBUNTU_24, "python3.12-venv", "3.12"),
        (ROCKY_9, "python3.12", "3.12"),
    ],
)
def test_each_distribution_has_a_python_that_is_new_enough(tmp_path, kind, package, version):
    machine = Machine(tmp_path, kind)
    done = machine.install("--no-engine")
    assert done.returncode == 0, done.stderr
    assert f"installing {package} …" in done.stdout
    assert (machine.installed, machine.environment) == ({package}, version)


def test_a_python_with_a_versioned_name_is_found(tmp_path):
    machine = Machine(tmp_path, UBUNTU_22)
    for minor in (9, 11, 12):
        machine.program(f"python3.{minor}", machine.python(minor, ensurepip=True))
    assert machine.install("--no-engine").returncode == 0
    assert (machine.installed, machine.environment) == (set(), "3.12")


@pytest.mark.parametrize(("minor", "version"), [(11, "3.11"), (10, "3.13")])
def test_the_system_python_is_preferred_if_it_is_new_enough(tmp_path, minor, version):
    machine = Machine(tmp_path, DEBIAN_12)
    machine.program("python3", machine.python(13, ensurepip=True))
    machine.program("system-python", machine.python(minor, ensurepip=True))
    assert machine.install("--no-engine").returncode == 0
    assert machine.environment == version


@pytest.mark.parametrize(("options", "version"), [((), "3.11"), (("--dev",), "3.15")])
def test_only_a_development_install_chooses_the_newest_python(tmp_path, options, version):
    machine = Machine(tmp_path, DEBIAN_12)
    for name, minor in (("system-python", 11), ("python3.14", 14), ("python3.15", 15)):
        machine.program(name, machine.python(minor, ensurepip=True))
    done = machine.install("--no-engine", *options)
    assert done.returncode == 0, done.stderr
    assert machine.environment == version


@pytest.mark.parametrize(
    ("system", "options", "way_out"),
    [
        ("msys", ["--no-engine"], "inside WSL"),
        ("darwin24", [], "--no-engine"),
        ("darwin24", ["--no-engine"], "this machine has Python 3.9.0\n  fix:  install Python 3.11"),
    ],
)
def test_the_installer_fails_with_advice_on_an_unsupported_computer(
    tmp_path, system, options, way_out
):
    machine = Machine(tmp_path, ROCKY_9)
    (tmp_path / "bin/dnf").unlink()
    done = machine.install(*options, system=system)
    assert done.returncode == 1
    assert way_out in done.stderr
    assert not (tmp_path / "checkout/.venv").exists()


def _record_pip(machine: Machine, root: Path, ending: str = "") -> None:
    """Give the new environment a Python for x86_64, and a pip that writes its words to ``pip``."""
    script = (
        f'#!/bin/sh\ncase $0 in *pip) echo "$*" >>{root}/pip; {ending} ;; *) echo x86_64 ;; esac'
    )
    machine.program("true", script)


@pytest.mark.parametrize(("system", "is_locked"), [("darwin24", False), ("linux-gnu", True)])
def test_an_intel_mac_does_not_get_the_locked_libraries(tmp_path, system, is_locked):
    machine = Machine(tmp_path, UBUNTU_24)
    _record_pip(machine, tmp_path)
    assert machine.install("--no-engine", system=system).returncode == 0
    assert ("requirements.lock" in machine.words("pip")) == is_locked
    assert ("--no-deps" in machine.words("pip")) == is_locked


def test_python_packages_are_installed_anew_after_an_installation_was_cut_off(tmp_path):
    machine = Machine(tmp_path, UBUNTU_24)
    _record_pip(machine, tmp_path, "exit 1")
    assert machine.install("--no-engine").returncode == 1
    assert "--force-reinstall" not in machine.words("pip")
    _record_pip(machine, tmp_path)
    assert machine.install("--no-engine").returncode == 0
    assert "--force-reinstall" in machine.words("pip")
    (tmp_path / "pip").unlink()
    assert machine.install("--no-engine").returncode == 0
    assert machine.words("pip") == set()


def test_a_venv_whose_python_was_replaced_is_recreated(tmp_path):
    """This happens after an upgrade of the distribution."""
    machine = Machine(tmp_path, DEBIAN_12)
    machine.install("--no-engine")
    python = tmp_path / "checkout/.venv/bin/python"
    python.unlink()
    machine.program("python3", machine.python(13, ensurepip=True))
    assert machine.install("--no-engine").returncode == 0
    assert machine.environment == "3.13"
    assert python.exists()


@pytest.mark.parametrize(
    ("kind", "more", "engine"),
    [
        (DEBIAN_12, "", "docker.io"),
        (DEBIAN_13, "", "docker.io docker-cli"),
        (DEBIAN_13, DOCKERS_OWN, DOCKERS_OWN),
        (ROCKY_9, DOCKERS_OWN, DOCKERS_OWN),
    ],
)
def test_docker_is_installed_from_dockers_repository_if_that_is_configured(
    tmp_path, kind, more, engine
):
    """Docker's own packages and Debian's remove each other."""
    machine = Machine(tmp_path, kind, *more.split())
    done = machine.install()
    assert done.returncode == 0, done.stderr
    assert {name for name in machine.installed if "docker" in name or "containerd" in name} == {
        *engine.split()
    }
    assert "nftables" in machine.installed


def test_an_installed_docker_engine_is_left_alone(tmp_path):
    machine = Machine(tmp_path, UBUNTU_24, *DOCKERS_OWN.split())
    for program in ("dockerd", "docker"):
        machine.program(program)
    assert machine.install().returncode == 0
    assert not [name for name in machine.installed if "docker" in name or "containerd" in name]


def test_a_node_on_podman_gets_no_docker(tmp_path):
    machine = Machine(tmp_path, DEBIAN_13, "podman", "catatonit")
    (tmp_path / "swarmletd.toml").write_text('engine_socket = "/run/podman/podman.sock"\n')
    assert machine.install().returncode == 0
    assert machine.installed & {"podman", "docker.io", "docker-cli"} == {"podman"}


def test_install_on_rocky_without_dockers_repository_fails_with_advice(tmp_path):
    machine = Machine(tmp_path, ROCKY_9)
    done = machine.install()
    assert done.returncode == 1
    assert "docs.docker.com/engine/install" in done.stderr
    assert machine.installed == set()


def test_debians_docker_is_not_installed_over_parts_of_dockers_own_packages(tmp_path):
    """Docker's own client is installed, but the repository with the engine is missing."""
    machine = Machine(tmp_path, DEBIAN_12, "docker-ce-cli")
    machine.program("docker")
    done = machine.install()
    assert done.returncode == 1
    assert "docs.docker.com/engine/install" in done.stderr
    assert "docker.io" not in machine.installed


@pytest.mark.parametrize(
    ("kind", "step", "message"),
    [
        (DEBIAN_12, "update", "E: Could not get lock /var/lib/apt/lists/lock. It is held by"),
        (DEBIAN_12, "install", "E: Could not get lock /var/cache/apt/archives/lock"),
        (ROCKY_9, "install", "Failed to obtain the transaction lock (logged in as: root)."),
    ],
)
def test_a_lock_of_the_package_manager_is_waited_for(tmp_path, kind, step, message):
    machine = Machine(tmp_path, kind, *DOCKERS_OWN.split())
    (tmp_path / f"lock-{step}").write_text(message)
    if step == "update":
        (tmp_path / "offered").rename(tmp_path / "mirror")
    done = machine.install()
    assert done.returncode == 0, done.stderr
    assert {"nftables", "rsync"} <= machine.installed


def test_an_installation_that_was_cut_off_is_finished(tmp_path):
    machine = Machine(tmp_path, DEBIAN_12)
    (tmp_path / "journal0001").touch()
    (tmp_path / "lock-install").write_text("E: dpkg was interrupted")
    machine.program("dpkg", f"#!/bin/sh\nrm {tmp_path}/lock-install\n")
    assert machine.install().returncode == 0


def test_an_optional_program_that_fails_to_install_is_a_warning(tmp_path):
    machine = Machine(tmp_path, DEBIAN_12)
    (tmp_path / "broken").write_text("restic")
    done = machine.install()
    assert done.returncode == 0
    assert "\nwarning: restic is not installed" in done.stdout


def test_only_root_installs_packages(tmp_path):
    machine = Machine(tmp_path, DEBIAN_12)
    machine.program("id", "#!/bin/sh\necho 1000\n")
    done = machine.install("--no-engine")
    assert done.returncode == 1
    assert "packages are missing: python3.11-venv" in done.stderr
    assert "sudo " in done.stderr


@pytest.mark.parametrize("is_offered", [False, True])
def test_the_programs_for_volumes_are_optional(tmp_path, is_offered):
    offers = DEBIAN_12.offers if is_offered else DEBIAN_12.offers.replace("restic", "")
    machine = Machine(tmp_path, DEBIAN_12._replace(offers=offers))
    done = machine.install()
    assert done.returncode == 0, done.stderr
    assert "rsync" in machine.installed
    assert ("restic" in machine.installed) is is_offered
    assert ("restic is not installed" in done.stdout) is not is_offered


@pytest.mark.parametrize("options", [(), ("--dev",), ("--dev", "--no-engine"), ("--test",)])
def test_only_the_test_option_installs_the_programs_for_tests(tmp_path, options):
    machine = Machine(tmp_path, DEBIAN_12, *FOR_TESTS.split())
    done = machine.install(*options)
    assert done.returncode == 0, done.stderr
    expected = set(FOR_TESTS.split()) if "--test" in options else set()
    assert machine.installed & set(FOR_TESTS.split()) == expected


def test_rocky_installs_the_programs_for_tests_that_it_offers(tmp_path):
    machine = Machine(tmp_path, ROCKY_9, *DOCKERS_OWN.split(), "httpd-tools", "zsh")
    done = machine.install("--test")
    assert done.returncode == 0, done.stderr
    assert {"httpd-tools", "zsh"} <= machine.installed


@pytest.mark.parametrize("broken", ["", "prometheus"])
def test_services_of_programs_for_tests_are_neither_started_nor_left_enabled(tmp_path, broken):
    """This also holds if the installation fails halfway, which does not stop the script."""
    machine = Machine(tmp_path, DEBIAN_12, *FOR_TESTS.split())
    (tmp_path / "broken").write_text(broken)
    done = machine.install("--test")
    assert done.returncode == 0, done.stderr
    assert ("could be installed" in done.stdout) is bool(broken)
    assert "nginx" in machine.installed
    assert machine.words("started") == {"docker.io", "start"}
    assert machine.words("enabled") == {"docker.io.service", "enabled"}


def test_a_service_that_was_enabled_before_stays_enabled(tmp_path):
    machine = Machine(tmp_path, DEBIAN_12, *FOR_TESTS.split())
    (tmp_path / "enabled").write_text("postgresql.service enabled enabled\n")
    assert machine.install("--test").returncode == 0
    assert "postgresql.service" in machine.words("enabled")


@pytest.mark.parametrize("kind", [DEBIAN_12, ROCKY_9])
def test_the_package_manager_is_not_called_when_nothing_is_missing(tmp_path, kind):
    machine = Machine(tmp_path, kind)
    machine.program("python3", machine.python(11, ensurepip=True))
    programs = (
        "dockerd docker nft iptables ip conntrack nsenter wg wireguard-go apparmor_parser busybox "
        "rsync restic docker-registry htpasswd nginx pebble haproxy prometheus mkfs.xfs "
        "update-ca-certificates hcloud knsupdate "
        "lego knotd mkfs.btrfs mariadbd fish zsh groff git sudo chromium sshd ssh curl openssl jq "
        "redis-cli sqlite3"
    )
    for program in programs.split():
        machine.program(program)
    (tmp_path / "postgresql/17/bin").mkdir(parents=True)
    (tmp_path / "postgresql/17/bin/postgres").touch()
    done = machine.install("--test")
    assert done.returncode == 0, done.stderr
    assert machine.words("calls") == set()
