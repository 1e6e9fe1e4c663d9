# A web service that follows its load: see docs/autoscaling.md.
#   swarmlet compose -p auto -f examples/autoscale.yml up --wait
services:
  web:
    image: busybox
    restart: always
    command: ["sh", "-c", "hostname > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
    init: true
    ports: ["8010:8080"]
    healthcheck:  # a new task gets clients only when it listens
      test: ["CMD-SHELL", "netstat -ltn | grep -q :8080"]
      interval: 5s
    deploy:
      resources:
        reservations: {cpus: "0.10"}
      x-swarmlet:
        scale:
          min: 1
          max: 6
          cpu: 60%  # of the reservation
          rate: 3  # new connections a second per task; low, so that a shell loop is enough
          down-window: 30s  # the default is 5m
