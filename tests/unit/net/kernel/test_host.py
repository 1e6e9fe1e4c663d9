"""Which errors of ``ip`` count as failures. tests/netns uses a real kernel."""

import pytest
import trio
from swarmlet.errors import ForwardingFailed
from swarmlet.net.kernel import host
from swarmlet.net.kernel.commands import CommandOutput, CommandRunner
from swarmlet.net.kernel.host import Kernel
from swarmlet.net.plan.facts import BridgePort, PortOwner
from swarmlet.net.plan.links import LinkChanges
from swarmlet.net.plan.routing import host_sysctls
from swarmlet.runtime import fallback

from tests.needs import needs
from tests.small_disk import small_disk

#: The errors of ``ip -force -batch -`` (iproute2 6.1) for objects that no longer exist.
GONE = """RTNETLINK answers: No such process
Command failed -:1
Cannot find device "sl-red"
Command failed -:2
Error: FIB table does not exist.
Command failed -:3
Error: unknown ifindex.
Command failed -:4
"""


class FailingRunner(CommandRunner):
    """A runner whose programs all fail with this message."""

    def __init__(self, stderr: str) -> None:
        super().__init__()
        self._stderr = stderr

    async def run(self, *words: str, stdin: str = "", time_limit: float = 0) -> CommandOutput:
        await trio.lowlevel.checkpoint()
        return CommandOutput(1, b"", self._stderr.encode())


REMOVALS = LinkChanges(removals=["route del 10.9.0.3/32"])


async def test_removing_an_object_that_is_already_gone_succeeds(tmp_path):
    await Kernel(FailingRunner(GONE), tmp_path).finish(REMOVALS)


async def test_removing_an_object_fails_on_errors_other_than_not_found(tmp_path):
    stderr = GONE + "RTNETLINK answers: Operation not permitted\nCommand failed -:4\n"
    with pytest.raises(ForwardingFailed, match="Operation not permitted"):
        await Kernel(FailingRunner(stderr), tmp_path).finish(REMOVALS)


PORTS = {"veth1": BridgePort("sl-red", 7, 1, PortOwner("10.9.0.3", "02:42:0a:09:00:03"))}


async def test_setting_static_entries_for_a_vanished_bridge_port_succeeds(tmp_path):
    await Kernel(FailingRunner(GONE), tmp_path).pin_port_owners(PORTS)


async def test_setting_static_entries_fails_on_errors_other_than_a_missing_port(tmp_path):
    stderr = "RTNETLINK answers: Operation not permitted\nCommand failed -:1\n"
    with pytest.raises(ForwardingFailed, match="Operation not permitted"):
        await Kernel(FailingRunner(stderr), tmp_path).pin_port_owners(PORTS)


CLOSE_WAIT = "net/netfilter/nf_conntrack_tcp_timeout_close_wait"


@pytest.fixture
def sysctl(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "_SYSCTLS", tmp_path / "sys")
    path = tmp_path / "sys" / CLOSE_WAIT
    path.parent.mkdir(parents=True)
    path.write_text("60")
    return path


@pytest.mark.parametrize(("value", "is_planned"), [("60", False), ("3600", True), ("86400", True)])
def test_a_sysctl_timeout_above_the_planned_minimum_is_not_drift(
    tmp_path, sysctl, value, is_planned
):
    sysctl.write_text(value)
    read = Kernel(FailingRunner(GONE), tmp_path).read_sysctls([CLOSE_WAIT])
    assert (read.items() <= host_sysctls().items()) == is_planned


@needs("root")
async def test_host_settings_are_changed_and_restored_without_a_writable_disk(
    tmp_path, sysctl, monkeypatch
):
    monkeypatch.setattr(fallback, "MEMORY", tmp_path / "memory")
    with small_disk(tmp_path / "state") as disk:
        disk.fail("read-only")
        kernel = Kernel(FailingRunner(GONE), disk.path)
        assert (kernel.write_sysctls({CLOSE_WAIT: "3600"}), sysctl.read_text()) == ([], "3600")
        await Kernel(FailingRunner(GONE), disk.path).restore_sysctls()
    assert sysctl.read_text() == "60"


def test_host_settings_that_cannot_be_saved_stay_and_are_reported(sysctl, monkeypatch):
    monkeypatch.setattr(fallback, "MEMORY", sysctl)
    (failure,) = Kernel(FailingRunner(GONE), sysctl).write_sysctls({CLOSE_WAIT: "3600"})
    assert failure.startswith("the host's settings cannot be saved")
    assert sysctl.read_text() == "60"
