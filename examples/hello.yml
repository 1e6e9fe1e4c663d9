# Two services with the image busybox. Playgrounds contain this image, other hosts pull it.
#   swarmlet compose -p hello -f examples/hello.yml up --wait
services:
  web:
    image: busybox
    command: ["sh", "-c", "echo \"$$GREETING from $$(hostname)\" > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
    init: true  # a shell or httpd as process 1 would ignore the signal to stop
    environment:
      GREETING: hello
    ports: ["8000:8080"]  # on every node, also on those without a task
    deploy:
      replicas: 5
      resources:
        limits: {cpus: "0.50", memory: 32M}
        reservations: {memory: 8M}
      restart_policy: {condition: any, delay: 1s}

  ticker:
    image: busybox
    command: ["sh", "-c", "while true; do date; sleep 5; done"]
    init: true
    deploy:
      replicas: 2
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 5, window: 30s}
