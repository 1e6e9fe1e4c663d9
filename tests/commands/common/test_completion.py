"""Shell completion: the candidates, their descriptions, and the timeout."""

from swarmlet.cli.tree import COMPLETING

from tests.commands.service.helpers import create, deploy, skip_time, tasks


def press_tab(cluster, line):
    variables = {
        COMPLETING: "zsh_complete",
        "COMP_WORDS": f"swarmlet {line}",
        "COMP_CWORD": str(len(f"{line}|".split())),
        "SWARMLET_HOST": f"unix://{cluster.machines['n1'].socket}",
    }
    return cluster.start(env=variables)


def candidates(cluster, command):
    """Return zsh's candidates as ``value|description``, or ``file`` or ``dir``."""
    lines = cluster.finish(command).out.rstrip("\n").split("\n")
    items = zip(lines[::3], lines[1::3], lines[2::3], strict=True) if lines != [""] else ()
    return "; ".join(
        f"{value}|{help_}" if kind in ("plain", "open") else kind for kind, value, help_ in items
    )


CASES = [
    ("serv", "service|Scale, change, roll back and examine services"),
    ("service ps shop", "shop_web|2/2 serves:1"),
    ("service ps other shop", "shop_web|2/2 serves:1"),
    ("service scale shop", "shop_web=|2/2"),
    ("service create --network shop", "shop_default|overlay, swarm"),
    ("service create --config s", "site.config|created 2 hours ago"),
    ("service create --constraint node.hostname==n2", "node.hostname==n2|_"),
    ("service create --update-order st", "stop-first|_; start-first|_"),
    ("node drain n1", "n1|manager, ready, active"),
    ("node drain n2", "n2|worker, ready, active"),
    *((f"exec shop_web.{slot}", f"shop_web.{slot}|running on n2") for slot in (1, 2)),
    ("stack rm ", "shop|1 service"),
    *((f"{verb} shop_", "shop_web|2/2 serves:1") for verb in ("run", "forward")),
    *((f"{verb} shop", "shop_web|2/2 serves:1; shop|1 service")
      for verb in ("logs", "restart", "stop", "start")),
    ("cp sh", "shop_web\\:|2/2 serves:1; file"),
    ("cp shop_web:/a ./sh", "file"),
    ("cp a shop_web:/", ""),
    ("secret inspect s", "site.secret|created 2 hours ago"),
    ("client rm ", "laptop|until 2030-01-31"),
    ("context use d", "default|this machine's daemon"),
    ("service ls --fo", "--format|Output format: table, json or a template."),
    ("service ls -f m", "mode=|_"),
    ("service ls -f mode=rep", "mode=replicated|_; mode=replicated-job|_"),
    ("node ls -f name=n2", "name=n2|worker, ready, active"),
    ("service ps -f node=n2", "node=n2|worker, ready, active"),
    ("--format j", "json|_"),
    ("stack deploy -c ", "file"),
    ("client create --out ", "dir"),
    ("service nonsense ", ""),
    ("-H nonsense service ps ", ""),
]  # fmt: skip


def test_completion_offers_matching_candidates_with_descriptions(make_cluster):
    cluster = make_cluster(workers=1)
    on_worker = "{replicas: 2, placement: {constraints: [node.role==worker]}}"
    deploy(cluster, f"{{web: {{image: 'serves:1', deploy: {on_worker}}}}}")
    create(cluster, name="other")
    cluster.ok("client", "create", "laptop", "--credential", "--manager=n1", "--expiry", "30d")
    for noun in ("secret", "config"):
        cluster.ok(noun, "create", f"site.{noun}", "-", stdin="x")
    skip_time(cluster, 7200)
    assert {line: candidates(cluster, press_tab(cluster, line)) for line, _ in CASES} == dict(CASES)


def test_completion_also_offers_a_task_that_does_not_run_yet(cluster):
    create(cluster, "--health-cmd true --health-interval 1h", image="deaf:1")
    cluster.until(lambda: tasks(cluster, state="starting"))
    assert candidates(cluster, press_tab(cluster, "exec web.")) == "web.1|starting on n1"
    assert candidates(cluster, press_tab(cluster, "service scale ")) == "web=|0/1"


def test_a_projects_services_are_completed_from_its_file(cluster, tmp_path):
    (tmp_path / "a.yml").write_text("services: {web: {}, worker: {profiles: [x]}, db: {}}")
    for file, expected in (("a.yml", "web|_; worker|_"), ("b.yml", "")):
        command = press_tab(cluster, f"compose -f {file} logs w")
        assert (candidates(cluster, command), command.requests) == (expected, [])


def test_completion_offers_nothing_if_the_daemon_does_not_answer(cluster):
    create(cluster)
    cluster.machines["n1"].stand_still()
    command = press_tab(cluster, "service ps ")
    cluster.sleep(4)
    cluster.machines["n1"].resume()
    assert candidates(cluster, command) == ""
    assert command.requests
