# Affinities, priorities and packing; see docs/placement.md. It needs two nodes or more.
#   swarmlet compose -p site -f examples/placement.yml up --wait
services:
  web:
    image: busybox
    restart: always
    command: ["sh", "-c", "hostname > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
    init: true
    ports: ["8010:8080"]
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8080"]
      interval: 2s
    deploy:
      replicas: 4
      resources:
        reservations: {cpus: "0.1", memory: 16M}
      update_config: {order: start-first, parallelism: 2}  # also for drains and rebalancing
      x-swarmlet:
        placement: {priority: 10}

  cache:
    image: busybox
    restart: always
    command: ["sleep", "1000000"]
    init: true
    deploy:
      x-swarmlet:
        placement: {soft-affinity: reports}  # means site_reports

  reports:
    image: busybox
    restart: always
    command: ["sleep", "1000000"]
    init: true
    deploy:
      replicas: 2
      resources:
        reservations: {cpus: "0.25"}
      x-swarmlet:
        placement: {strategy: pack, resources: measured, priority: -10}
