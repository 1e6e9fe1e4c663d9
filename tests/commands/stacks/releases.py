"""A stack with a migration, a web service that waits for it, and a worker."""

STACK = """
x-swarmlet: {atomic: %(atomic)s}
services:
  migrate: {image: "%(migrate)s", deploy: {mode: replicated-job}}
  web:
    image: "%(web)s"
    secrets: [key]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {failure_action: rollback}, labels: {%(labels)s}}
  worker: {image: "%(worker)s"}
secrets:
  key: {content: "for %(worker)s"}
"""


FIRST = {
    "atomic": "false",
    "migrate": "completes:1",
    "web": "app:1",
    "worker": "app:1",
    "labels": "",
}


def release(**changes: str) -> str:
    """The stack's file, with these changes from the first release."""
    return STACK % (FIRST | changes)
