"""The dashboard's data for a cluster in trouble: the node of its database is lost."""

from functools import cache

from msgspec.structs import replace
from swarmlet.api.core.shapes import rfc3339
from swarmlet.model.dashboard import (
    Board,
    BoardEvent,
    BoardRows,
    HealthSummary,
    ProblemList,
    RaftStatus,
    ResourceUsage,
    UsageSample,
)
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity
from swarmlet.runtime.clock import SECOND, format_time

from tests.fakes.boards import CORE, GIB, MIB, NOW, ago, node, service, task

HOUR = 3600
TAKEOVER, COPIED = ago(-298), ago(95)
_NO_PLACE = "no suitable node (volume shop_data is on node mgr-c, which is down)"
_TAKEOVER = (
    f"unless you act, the copy on mgr-b takes over at {format_time(TAKEOVER)}, "
    f"and the writes since {format_time(COPIED)} are lost then"
)


def _rows():
    lost = {"state": "down", "reachable": False, "message": "heartbeat failure"}
    nodes = (node("mgr-a", leader=True), node("mgr-b"), node("mgr-c", **lost))
    web = service("shop_web", 3, "shop/web:4.2.0", health=HealthSummary(converged=True, running=3))
    db = service(
        *("shop_db", 1, "postgres:17"),
        health=HealthSummary(cause="no-place", reason=_NO_PLACE),
        notes=(
            ("volume", f"shop_data: copy on node mgr-b with the data of {format_time(COPIED)}"),
        ),
        times={format_time(instant): instant for instant in (TAKEOVER, COPIED)},
        files=("id-password",),
    )
    is_done = HealthSummary(converged=True, completed=1)
    report = service("shop_report", 1, "shop/web:4.2.0", mode="replicated-job", health=is_done)
    migrate = service("shop_migrate", 1, "shop/web:4.2.0", mode="replicated-job", health=is_done)
    wiki = service("wiki_app", 0, "wiki:2", health=HealthSummary(converged=True, stopped=True))
    tasks = [task(web, slot, f"mgr-{'aab'[slot - 1]}") for slot in (1, 2, 3)]
    tasks.append(task(db, 1, "", state="pending", since=ago(2), created=ago(2), error=_NO_PLACE))
    return BoardRows(nodes=nodes, services=(web, db, report, migrate, wiki), tasks=tuple(tasks))


def _problems():
    down = ClusterProblem.of(ProblemKind.NODE_DOWN, "mgr-c", "heartbeat failure", ago(62))
    down = replace(down, node_ids=("id-mgr-c",))
    outage = replace(
        ClusterProblem.of(
            ProblemKind.SERVICE_UNHEALTHY, "shop_db", f"{_NO_PLACE}; {_TAKEOVER}", ago(62)
        ),
        headline="shop_db is down: 0 of 1 tasks serve",
        severity=Severity.OUTAGE,
        service="shop_db",
        stack="shop",
        caused_by=(down.id,),
    )
    volume = replace(
        ClusterProblem.of(ProblemKind.VOLUME_UNPROTECTED, "shop_data", _TAKEOVER, ago(62)),
        stack="shop",
        caused_by=(down.id,),
    )
    job = ClusterProblem.of(
        ProblemKind.JOB_FAILED, "shop_report", "run 41 failed: exit 1", ago(130)
    )
    return down, outage, volume, replace(job, service="shop_report", stack="shop")


def _sample(seconds_ago):
    """The survivors have used 96 % of their cores since the loss."""
    is_lost = seconds_ago < 60
    cores = 3.84 if is_lost else 2.2 + seconds_ago % 70 / 100
    used = ResourceUsage(int(cores * CORE), 9 * GIB, 3 * MIB, 2 * MIB, MIB // 8, MIB // 2)
    nodes = {f"id-mgr-{letter}": used for letter in ("ab" if is_lost else "abc")}
    return UsageSample(at=ago(seconds_ago), nodes=nodes, services={"svc-shop_web": used})


@cache
def board():
    return Board(
        at=NOW,
        whole=True,
        cluster="prod-eu",
        rows=_rows(),
        problems=ProblemList(found=_problems(), is_complete=True),
        samples=tuple(map(_sample, range(590, -1, -10))),
        events=(BoardEvent(at=ago(62), kind="node", name="mgr-c", text="down", bad=True),),
        raft=RaftStatus(leader="id-mgr-a", term=7, commit=18204),
    )


def _stamp(seconds_ago):
    return rfc3339(ago(seconds_ago))


def _volume(name, node_name, role, **more):
    place = {"Name": name, "Node": node_name, "NodeID": f"id-{node_name}", "Role": role}
    return place | {"Status": "", "Services": [], "Protection": None} | more


def _run(number, state, seconds_ago, **more):
    started = {"StartedAt": _stamp(seconds_ago), "Duration": 4 * SECOND, "Node": "mgr-a"}
    return {"Number": number, "State": state, "ExitCode": int(state == "failed"), **started, **more}


_FAILED_RUN = _run(41, "failed", 130, Message="exit 1", Log="connecting\nshop_db: no route to host")
_JOB = {
    "ID": "svc-shop_report",
    "Schedule": "0 * * * *",
    "Zone": "Europe/Berlin",
    "State": "scheduled",
    "NextRun": _stamp(130 - HOUR),
    "LastRun": _FAILED_RUN,
}
_PROTECTED = {
    "CopiedAt": _stamp(95),
    "BackedUpAt": _stamp(11 * HOUR),
    "VerifiedAt": "",
    "Problems": [],
}

#: What the API answers besides the board, by path.
ANSWERS = {
    "/swarmlet/volumes": {
        "Volumes": [
            _volume("shop_data", "mgr-b", "copy", UpdatedAt=_stamp(95)),
            _volume(
                *("shop_data", "mgr-c", "primary"),
                Services=["shop_db"],
                Status="node is away",
                Protection=_PROTECTED | {"Problems": [{"Message": _TAKEOVER, "Advice": ""}]},
            ),
            _volume(
                "shop_uploads", "mgr-a", "primary", Services=["shop_web"], Protection=_PROTECTED
            ),
            _volume("shop_uploads", "mgr-b", "copy", UpdatedAt=_stamp(12)),
            _volume("wiki_cache", "mgr-a", "local"),
        ],
        "Warnings": ["node mgr-c was not asked, because it is down"],
    },
    "/swarmlet/volumes/shop_data/backups": {
        "Backups": [
            {"ID": "4f2a91c7e0", "CreatedAt": _stamp(35 * HOUR), "Volumes": ["shop_data"]},
            {"ID": "b81d03aa5c", "CreatedAt": _stamp(11 * HOUR), "Volumes": ["shop_data"]},
        ]
    },
    "/swarmlet/jobs": [_JOB],
    "/swarmlet/jobs/svc-shop_report": _JOB | {"Runs": [_FAILED_RUN, _run(40, "complete", 3730)]},
    "/swarmlet/images": [
        {
            "Repository": "shop/web",
            "Digest": f"sha256:{letter * 64}",
            "Tags": tags,
            "Size": 212 * MIB,
            "PushedAt": _stamp(50 * HOUR),
            "WantedCopies": 2,
            "Nodes": [
                {"ID": f"id-mgr-{n}", "Hostname": f"mgr-{n}", "Up": n != "c"} for n in holders
            ],
            "Services": ["shop_report", "shop_web"] if tags else [],
        }
        for letter, tags, holders in (("a", ["4.2.0"], "ac"), ("b", [], "c"))
    ],
    "/secrets": [
        {"ID": f"id-{name}", "CreatedAt": _stamp(216 * HOUR), "Spec": {"Name": f"shop_{name}"}}
        for name in ("password", "old_key")
    ],
}


_WINDOWS = 576
_PEAKS = {
    "cpu": [
        None if 100 < n < 140 else (38 if n == 492 else 5 + n % 7) * CORE // 10
        for n in range(_WINDOWS)
    ],
    "memory": [None if 100 < n < 140 else (14 if n == 492 else 6) * GIB for n in range(_WINDOWS)],
}
_HISTORY = {"start": ago(48 * HOUR + 130)}
_LOST = [{"id": "id-mgr-c", "name": "mgr-c", "reason": "it is down"}]
_DISK = {
    "space": {"path": "/", "size": 40 * GIB, "free": 2 * GIB},
    "owners": [
        {"kind": "container-log", "services": ["shop_web"], "size": 21 * GIB},
        {"kind": "images", "size": 9 * GIB},
        {"kind": "volume", "name": "shop_uploads", "services": ["shop_web"], "size": 4 * GIB},
    ],
}
_DISKS = {"nodes": [{"id": "id-mgr-a", "name": "mgr-a", "disks": [_DISK]}]}

ANSWERS |= {
    "/swarmlet/peaks?services=shop_db": _HISTORY | {"missing": _LOST},
    "/swarmlet/peaks?services=shop_web": _HISTORY
    | {"services": [{"name": "shop_web", "out_of_memory": [492], **_PEAKS}], "missing": _LOST},
    "/swarmlet/peaks?node=id-mgr-a": _HISTORY
    | {"nodes": [{"name": "mgr-a", "total_cpu": 4 * CORE, "total_memory": 16 * GIB, **_PEAKS}]},
    "/swarmlet/peaks?node=id-mgr-c": _HISTORY | {"missing": _LOST},
    "/swarmlet/disks?node=id-mgr-a": _DISKS,
    "/swarmlet/disks/owners?node=id-mgr-a": _DISKS,
    "/swarmlet/disks?node=id-mgr-c": {"missing": _LOST},
    "/swarmlet/disks/owners?node=id-mgr-c": {"missing": _LOST},
}
