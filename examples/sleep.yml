# Two services that have no task while nobody uses them. A request wakes web, and web wakes quotes:
#   swarmlet compose -p demo -f examples/sleep.yml up --wait
#   curl http://NODE:8085/
x-sleeps: &sleeps
  image: ${IMAGE:-busybox:1.37}
  restart: always
  init: true  # a task that ignores SIGTERM would delay the next wake-up
  deploy:
    x-swarmlet:
      scale: {min: 0, idle: "${IDLE:-30s}"}

services:
  web:
    <<: *sleeps
    command: nc -ll -p 80 -e nc quotes 80
    ports: ["8085:80"]
  quotes:
    <<: *sleeps
    command: httpd -f -h /www
    configs: [{source: page, target: /www/index.html}]

configs:
  page: {content: "Good morning.\n"}
