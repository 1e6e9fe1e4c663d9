"""What a machine relies on, as the real kernel reports it."""

import subprocess
import sys

ROUTES = """
ip link add up0 type veth peer name up1
ip link set up0 up
ip link set up1 up
ip address add 203.0.113.5/32 dev up0
ip route add default via 100.64.0.16 dev up0 onlink table 100
ip route add default nexthop via 100.64.0.32 dev up0 onlink nexthop via 100.64.0.48 dev up0 onlink
ip route add default via 100.64.0.64 dev up0 onlink table 200 proto 94
"$0" -c 'from swarmlet.agent.host_subnets import own_subnets; print(*own_subnets())'
"""


def test_the_gateways_of_other_tables_and_of_further_paths_count_but_not_our_own():
    command = ["unshare", "--net", "sh", "-ec", ROUTES, sys.executable]
    subnets = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    in_range = {subnet for subnet in subnets if subnet.startswith("100.64.0.")}
    assert in_range == {"100.64.0.16/32", "100.64.0.32/32", "100.64.0.48/32"}
