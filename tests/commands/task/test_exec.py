"""How ``exec``, ``run`` and related commands find the task or the service that a name means."""

from tests.commands.service.helpers import create, run, start, tasks, writes


def test_an_unknown_name_gets_the_advice_that_a_services_name_begins_with_its_stack(cli):
    for line in (
        "exec db ls",
        "exec --image busybox db ls",
        "run db ls",
        "cp db:/a .",
        "cp . db:/",
    ):
        done = cli(*line.split())
        assert done.status == 3, line
        assert "begins with its stack" in done.err, line


def test_a_service_name_without_its_stack_fails_and_suggests_the_full_names(cluster):
    for name in ("blog_sql", "mysql", "wiki_sql"):
        create(cluster, "--replicas 0", name=name)
    for line in (
        *("exec sql ls", "exec sql.1 ls", "exec --image busybox sql ls", "run sql ls"),
        *("cp . sql:/", "forward sql 0:80", "logs sql", "restart sql", "stop sql", "start sql"),
        *("task why sql.1", "service inspect sql", "task logs sql.1"),
    ):
        done = run(cluster, line)
        assert done.status == 3, line
        assert "fix:  a service's name begins with its stack: blog_sql, wiki_sql\n" in done.err, (
            line
        )
        assert not [request for request in done.requests if "_sql" in request.path]


def test_run_with_the_name_of_an_image_suggests_service_create(cli):
    done = cli("run", "--rm", "busybox")
    assert done.status == 3
    assert "swarmlet service create" in done.err


def test_task_restart_takes_a_task_and_refuses_a_service_name(cluster, cli):
    start(cluster, "--replicas 2")
    before = tasks(cluster)
    refused = run(cluster, "task restart web")
    assert (refused.status, writes(refused)) == (2, [])
    assert "swarmlet service update --force web" in refused.err
    assert cli("task", "restart", "web.2").out == "web.2\n"
    cluster.sleep(20)
    after = tasks(cluster, state="running")
    assert [old["ID"] == new["ID"] for old, new in zip(before, after, strict=True)] == [True, False]
