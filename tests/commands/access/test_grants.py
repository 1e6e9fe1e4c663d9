"""``grant add``, ``rm`` and ``ls``."""

from tests.sim.cluster.users import service_spec


def run_in_stack(cluster, stack):
    limits = {"Limits": {"NanoCPUs": 1_500_000_000, "MemoryBytes": 2 << 30}}
    labels = {"com.docker.stack.namespace": stack}
    cluster.create(
        service_spec(f"{stack}_web", "serves:1", template={"Resources": limits}, Labels=labels)
    )


def test_grant_add_stores_canonical_values_and_prints_warnings(cli, cluster):
    run_in_stack(cluster, "shop")
    options = ("--port", "80/tcp", "--port", "53/udp", "--memory", "1.5g", "--managers")
    result = cli("grant", "add", "shop", *options)
    assert result[:2] == (0, "shop\n")
    assert result.err.startswith("warning: ")
    assert "quota" in result.err
    stored = {(grant["Kind"], grant["Value"]) for grant in cluster.get("/swarmlet/grants")}
    assert stored == {("port", "80"), ("port", "53/udp"), ("managers", "true"), ("memory", "1536M")}


def test_grant_rm_all_withdraws_the_grants_of_one_stack_only(cluster):
    cluster.ok("grant", "add", "shop", "--port", "8080", "--cpus", "1")
    cluster.ok("grant", "add", "blog", "--cpus", "1")
    cluster.ok("grant", "rm", "shop", "--all")
    assert [grant["Stack"] for grant in cluster.get("/swarmlet/grants")] == ["blog"]


def test_grant_ls_shows_one_stack_with_the_use_of_its_quota(cli, cluster):
    run_in_stack(cluster, "b")
    for stack in ("a", "b"):
        cluster.ok("grant", "add", stack, "--cpus", "4")
    assert cli("grant", "ls", "-q").out == "a --cpus 4\nb --cpus 4\n"
    assert cli("grant", "ls", "b").out.split()[4:] == ["b", "cpus", "4", "1.5"]
    assert "namespace=b" in str(cluster.sent("GET /swarmlet/grants")[-1].query)  # for the audit log
