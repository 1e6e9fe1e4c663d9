"""The commands of docs/tutorial.md work as they stand on the page, and print what it shows."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
from scripts.practice_hosts import images
from swarmlet.errors import FailedPrecondition, NoQuorum
from swarmlet.playground import empty_hosts
from swarmlet.playground.playground import Playground

from tests.e2e.conftest import unique_name

CHECKOUT = Path(__file__).parents[2]
CONSOLE = re.compile(r"^```console\n(.*?)^```", re.DOTALL | re.MULTILINE)
PRACTICE = 'eval "$(sudo ./scripts/practice)"'
PROGRAMS = (*empty_hosts.PROGRAMS, "curl", "openssl", "restic", "rsync", "haproxy")

#: Follows each command in the shell's output, with its exit status.
END = "-- exit status"

#: A busy machine causes elections. The command is then repeated, as its error advises.
NO_LEADER = NoQuorum.exit_status


class Step(NamedTuple):
    """A command of the page, and the lines of its output that the page shows."""

    command: str
    shown: list[str]


#: Other tests share the processors, and must not make a node look lost.
TOLERATE_LOAD = Step("swarmlet update --suspect-after 20s --down-after 60s", [])

#: Run after the bad release: it has done no harm, it is reported, and the pipeline is no admin.
AFTER_RELEASE = (
    Step('curl -fsS --cacert <(swarmlet certificate root) "https://$DOMAIN"', ["Hello, cluster"]),
    Step('curl -fsS "$WEBHOOK"', ["tutorial: stack guestbook was rolled back"]),
    Step("swarmlet service why guestbook_db", ["a copy has all commits"]),
    Step("SWARMLET_CREDENTIAL=$PIPELINE swarmlet client whoami", ["deployer"]),
)

#: Run after the recovery.
AT_THE_END = (AFTER_RELEASE[0], Step("stat -c %a ~/guestbook.env", ["600"]))


def read_steps():
    text = "".join(CONSOLE.findall((CHECKOUT / "docs/tutorial.md").read_text()))
    parts = (part.splitlines() for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:])
    return [Step(command, shown) for command, *shown in parts]


def test_the_site_is_up_on_one_machine_after_three_commands():
    practice, _folder, setup, _secret, _up, visit, *_ = steps = read_steps()
    assert (practice.command, setup.command) == (PRACTICE, "swarmlet setup root@a")
    assert visit.command.startswith("curl ")
    commands = (step.command.replace("(umask 077 && ", "(") for step in steps)
    assert not [command for command in commands if re.search(r"&&|;", command)]


def test_the_tutorial_shows_the_file_that_it_deploys():
    _comment, _, file = (CHECKOUT / "examples/guestbook/compose.yml").read_text().partition("\n")
    assert f"```yaml\n{file}```" in (CHECKOUT / "docs/tutorial.md").read_text()


@pytest.fixture
def practice_settings(capable):
    """What scripts/practice prints, for a playground with a name of its own."""
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        pytest.skip(f"needs {missing[0]}")
    try:
        images.require_programs()
    except FailedPrecondition:
        pytest.skip("needs PostgreSQL and psycopg2")
    name = unique_name()
    command = [sys.executable, "-m", "scripts.practice_hosts", "--name", name]
    done = subprocess.run(command, cwd=CHECKOUT, stdout=subprocess.PIPE, text=True, check=True)
    yield name, done.stdout
    Playground.open(name).down()


@pytest.mark.timeout(1800)
def test_the_first_part_works_as_written(practice_settings, tmp_path):
    _name, settings = practice_settings
    _practice, folder, setup, secret, up, visit, *_ = read_steps()
    follow([folder, setup, TOLERATE_LOAD, secret, up, visit], settings, tmp_path)


@pytest.mark.release
@pytest.mark.timeout(1800)  # 200 s alone, and several times that beside other tests
def test_tutorial_works_as_written(practice_settings, tmp_path):
    name, settings = practice_settings
    _practice, folder, setup, *others, backup, loss, recovery = read_steps()
    # The test is root already, and its playground has another name.
    own = loss.command.removeprefix("sudo ../../.venv/bin/")
    loss = Step(own.replace("--name practice", f"--name {name}"), [])
    steps = [folder, setup, TOLERATE_LOAD, *others, *AFTER_RELEASE, backup, loss, recovery]
    follow([*steps, *AT_THE_END], settings, tmp_path)


def follow(steps, settings, tmp_path):
    """Run the steps in one shell, and check their exit statuses and their output."""
    shutil.copytree(CHECKOUT / "examples/guestbook", tmp_path / "examples/guestbook")
    script = settings + "set -o pipefail\n"
    for step in steps:
        status = 9 if "bad-release" in step.command else 0
        script += (
            f"for _ in 1 2 3; do {step.command}\n"
            f"status=$?; [ $status = {NO_LEADER} ] || break; done\n"
            f'echo "after $SECONDS s {END} $status"; [ $status = {status} ] || exit\n'
        )
    done = subprocess.run(
        ["bash", "-c", f"exec > >(tee -a /dev/stderr) 2>&1; {script}"],  # a timeout shows it too
        cwd=tmp_path,
        env=os.environ | {"HOME": str(tmp_path)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert "could not be accessed on a registry" not in done.stdout
    outputs = re.split(rf"{END} \d+\n", done.stdout)[:-1]
    for step, output in zip(steps, outputs, strict=True):
        assert [line for line in step.shown if line not in output] == [], output
