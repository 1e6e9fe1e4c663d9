"""Whether a host forwards packets for swarmlet alone."""

import pytest
from swarmlet.net.kernel.host import is_forwarding_ours_alone

ON = "net.ipv4.ip_forward = 1\n"


@pytest.mark.parametrize(
    ("switched_on", "files", "is_ours"),
    [
        (False, {}, False),
        (True, {"etc/sysctl.conf": f"#{ON}"}, True),
        (False, {"etc/sysctl.d/99-swarmlet.conf": ON}, True),
        (True, {"etc/sysctl.d/99-tailscale.conf": ON}, False),
        (True, {"etc/sysctl.conf": f"vm.swappiness=1\n{ON}"}, False),
        (True, {"usr/lib/sysctl.d/50-vpn.conf": ON}, False),
        (True, {"etc/ufw/sysctl.conf": "net/ipv4/ip_forward=1\n"}, False),
        (True, {"etc/systemd/network/wg0.network": "[Network]\nIPv4Forwarding=yes\n"}, False),
        (True, {"etc/systemd/network/wg0.network": "[Network]\nIPForward=ipv6\n"}, True),
    ],
)
def test_ip_forwarding_is_not_attributed_to_swarmlet_if_the_operator_enabled_it(
    tmp_path, switched_on, files, is_ours
):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    assert is_forwarding_ours_alone(switched_on=switched_on, root=tmp_path) is is_ours
