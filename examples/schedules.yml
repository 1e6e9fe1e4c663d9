# Jobs that run on a schedule (docs/schedules.md).
#   swarmlet compose -p cron -f examples/schedules.yml up --wait
services:
  backup:
    image: busybox
    command: ["sh", "-c", "sleep 2; echo saved 3 tables"]
    init: true  # a shell as process 1 would ignore the signal to stop
    deploy:
      mode: replicated-job
      restart_policy: {max_attempts: 2, delay: 1m}
      x-swarmlet:
        schedule: "30 2 * * *"
        schedule.zone: Europe/Berlin
        schedule.missed: catch-up

  report:  # on every node; it fails, to show how that looks
    image: busybox
    command: ["sh", "-c", "echo cannot reach the mail server >&2; exit 3"]
    deploy:
      mode: global-job
      labels:  # each setting can also be a label
        swarmlet.schedule: "@every 20s"
