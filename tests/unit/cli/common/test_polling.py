"""Counting the tasks that have not ended, also in the Swarm that an import stops."""

from swarmlet.cli.common.polling import count_unended

from tests.fakes import swarm


def test_tasks_are_counted_although_a_docker_swarm_sends_unknown_or_null_fields(api, cli):
    web = swarm.service("web")
    foreign = {"Spec": {"ContainerSpec": {"Mounts": [{"Type": "new-kind"}], "Env": None}}}
    api.on("GET /nodes", [swarm.node("wrk-1") | {"Spec": {"Labels": None}}])
    api.on("GET /tasks", [swarm.task(web, 1) | foreign, swarm.task(web, 2, "shutdown")])
    assert count_unended(cli.app().client, [web["ID"]]) == 1
