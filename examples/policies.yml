# Three tiers in one network, each of which reaches only the next:
#   swarmlet compose -p demo -f examples/policies.yml up --wait
#   curl http://NODE:8086/
#   swarmlet network why demo_web demo_db
x-base: &base
  image: ${IMAGE:-busybox:1.37}
  restart: always
  init: true

services:
  web:
    <<: *base
    command: nc -ll -p 80 -e nc api 8080
    ports: ["8086:80"]
    deploy:
      x-swarmlet:
        policy: {from: outside, to: "api:8080"}
  api:
    <<: *base
    command: nc -ll -p 8080 -e nc db 5432
    deploy:
      x-swarmlet:
        policy: {from: web, to: ["db:5432", "internet:443"]}
  db:
    <<: *base
    command: httpd -f -p 5432 -h /www
    configs: [{source: page, target: /www/index.html}]
    deploy:
      x-swarmlet:
        policy: {from: "api:5432", to: none}

configs:
  page: {content: "Good morning.\n"}
