"""Whether a host forwards packets for swarmlet alone."""

import pytest
from swarmlet.net.kernel.ip_forward import is_ours_alone

ON = "net.ipv4.ip_forward = 1\n"


@pytest.mark.parametrize(
    ("switched_on", "files", "is_ours"),
    [
        (False, {}, False),
        (True, {"sysctl.conf": f"#{ON}"}, True),
        (False, {"sysctl.d/99-swarmlet.conf": ON}, True),
        (True, {"sysctl.d/99-tailscale.conf": ON}, False),
        (True, {"sysctl.conf": f"vm.swappiness=1\n{ON}"}, False),
    ],
)
def test_an_operator_who_asks_for_forwarding_gets_a_router(tmp_path, switched_on, files, is_ours):
    (tmp_path / "sysctl.d").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert is_ours_alone(switched_on=switched_on, etc=tmp_path) is is_ours
