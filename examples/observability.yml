# The load of all nodes on one page: an agent runs on each node, and the page finds them by name.
#   swarmlet compose -p watch -f examples/observability.yml up --wait
#   curl http://NODE:8084/
x-server: &server
  image: ${IMAGE:-busybox:1.37}
  restart: always
  init: true
  command: httpd -f -h /www

services:
  agent:
    <<: *server
    hostname: "{{.Node.Hostname}}"
    configs: [{source: load, target: /www/cgi-bin/index.cgi, mode: 0555}]
    deploy: {mode: global}  # also on nodes that join later

  page:
    <<: *server
    ports: ["8084:80"]
    configs: [{source: page, target: /www/cgi-bin/index.cgi, mode: 0555}]

configs:
  load:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n%s %s\n' "$$(hostname)" "$$(cat /proc/loadavg)"
  page:
    # The name "agent" leads to one task, "tasks.agent" has the addresses of all tasks.
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n'
      for address in $$(nslookup tasks.agent | awk '/^Address: / { print $$2 }'); do
        { timeout 5 wget -qO- "http://$$address/" || echo "$$address does not answer"; } &
      done
      wait
