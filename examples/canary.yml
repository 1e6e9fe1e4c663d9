# A release in steps (docs/releases.md). Deploy version 1, then version 2:
#   swarmlet compose -p canary -f examples/canary.yml up --wait
#   VERSION=2 swarmlet compose -p canary -f examples/canary.yml up --wait
# Version 2 gets 10% of the connections for 30 s, then 50% until you decide:
#   swarmlet service promote canary_web
# Version 3 passes its health check but listens on the wrong port. It is rolled back after 20 s:
#   VERSION=3 LISTEN=81 swarmlet compose -p canary -f examples/canary.yml up --wait
services:
  web:
    image: ${IMAGE:-busybox:1.37}
    restart: always
    init: true
    command: httpd -f -h /www -p ${LISTEN:-80}
    ports: ["8082:80"]
    configs: [{source: page, target: /www/index.html}]
    healthcheck: {test: "wget -qO /dev/null http://localhost:${LISTEN:-80}/", interval: 2s}
    deploy:
      replicas: 2
      x-swarmlet:
        ready: {timeout: 20s, optional: false}
        update:
          steps: 10%:30s,50%:manual,100%

configs:
  page: {content: "version ${VERSION:-1}\n"}
