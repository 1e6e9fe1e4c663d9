# The application of the trials. It consists of busybox, which starts quickly under emulation.
x-task: &task
  image: busybox:lab
  environment: {NODE: "{{.Node.Hostname}}"}

# A program that ends with status 0 when it is asked to, as databases do.
x-idle: &idle [sh, -c, "trap 'exit 0' TERM; sleep 1000000 & wait"]

services:
  # Answers with the name of its node, and finishes its requests before it ends.
  web:
    <<: *task
    command:
      - sh
      - -c
      - |
        mkdir -p /var/www/cgi-bin; cd /var/www
        echo $$NODE >index.html
        printf '#!/bin/sh\necho Content-Type: text/plain; echo; echo $$NODE; sleep 60; echo finished\n' >cgi-bin/long
        chmod +x cgi-bin/long
        trap 'kill $$!; while pidof httpd >/dev/null; do sleep 1; done; exit 0' TERM
        /bin/httpd -f -p 80 & wait
    ports: ["8080:80"]
    stop_grace_period: 2m
    deploy:
      mode: global
      x-swarmlet:
        http: {hosts: [web.localhost], port: 80}

  # Acknowledges a row only when it is on the disk.
  db:
    <<: *task
    command:
      - sh
      - -c
      - |
        mkdir -p /data/cgi-bin; cd /data
        cp /run/secrets/password password
        printf '#!/bin/sh\necho $$QUERY_STRING >>/data/rows && sync /data/rows /data && echo && echo saved\n' >cgi-bin/add
        chmod +x cgi-bin/add
        trap 'exit 0' TERM
        /bin/httpd -f -p 80 & wait
    ports: ["8081:80"]
    volumes: ["rows:/data"]
    secrets: [password]
    deploy:
      placement: {constraints: [node.role == worker]}
      restart_policy: {condition: on-failure}

  on-failure:
    <<: *task
    command: *idle
    deploy:
      mode: global
      restart_policy: {condition: on-failure}

  never:
    <<: *task
    command: *idle
    deploy:
      mode: global
      restart_policy: {condition: none}

  # Needs as many seconds to end as its file says, and removes the file if it got them.
  patient:
    <<: *task
    command:
      - sh
      - -c
      - |
        trap 'sleep $$(cat /data/seconds || echo 0); rm -f /data/seconds; sync /data; exit 0' TERM
        sleep 1000000 & wait
    volumes: ["patience:/data"]
    stop_grace_period: 5m
    deploy:
      placement: {constraints: [node.role == worker]}

volumes:
  rows:
  patience:

secrets:
  password: {external: true}
