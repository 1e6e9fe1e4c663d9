"""An engine's health checks. A check passes while its container listens."""

import trio
from swarmlet.runtime.clock import SECOND


async def run_health_checks(engine, container: dict, listens) -> None:
    """Check a container at its interval, until its process ends."""
    check = container["Config"]["Healthcheck"]
    ident = container["Id"]
    pid = container["State"]["Pid"]
    health = container["State"]["Health"]
    start_period_end = trio.current_time() + check.get("StartPeriod", 0) / SECOND
    while True:
        await trio.sleep(check.get("Interval", 0) / SECOND or 30)
        if container["State"]["Pid"] != pid:
            return
        before = health["Status"]
        if listens(container):
            engine.record_check(ident, 0)
            health |= {"Status": "healthy", "FailingStreak": 0}
        else:
            engine.record_check(ident, 1, "connection refused")
            if before != "starting" or trio.current_time() > start_period_end:
                health["FailingStreak"] = health.get("FailingStreak", 0) + 1
            if health.get("FailingStreak", 0) >= (check.get("Retries") or 3):
                health["Status"] = "unhealthy"
        del health["Log"][:-5]
        if health["Status"] != before:
            engine._emit(f"health_status: {health['Status']}", container)
