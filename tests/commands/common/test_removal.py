"""What the ``rm`` commands say about an argument that is the start of an ID."""

import pytest

from tests.commands.service.helpers import run


def remove_in_three_ways(cluster, noun, ids):
    first, second, third = ids
    references = [ids[first][:8], second, ids[third]]
    done = cluster.ok(noun, "rm", *references)
    assert done.out.splitlines() == references
    assert done.err == f"{references[0]} was the {noun} {first} ({ids[first]})\n"
    assert set(ids.values()).isdisjoint(
        each.get("ID") or each["Id"] for each in cluster.get(f"/{noun}s")
    )


@pytest.mark.parametrize(
    "line",
    [
        "service create -d --name {} serves:1",
        "secret create {} -",
        "config create {} -",
        "network create {}",
    ],
)
def test_rm_names_the_object_unless_it_was_given_by_name_or_whole_id(cluster, line):
    ids = {
        name: run(cluster, line.format(name), stdin="x").out.strip()
        for name in ("shop", "blog", "wiki")
    }
    remove_in_three_ways(cluster, line.split()[0], ids)


def test_node_rm_names_the_node_unless_it_was_given_by_name_or_whole_id(make_cluster):
    cluster = make_cluster(workers=3)
    ids = {name: cluster.machines[name].node_id for name in ("n2", "n3", "n4")}
    for name in ids:
        cluster.machines[name].power_off()
    cluster.until(lambda: len(cluster.world.view.down_nodes()) == 3)
    remove_in_three_ways(cluster, "node", ids)
