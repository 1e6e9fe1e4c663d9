# A public web server, an API behind it, and a database that only the API can reach.
#   export DB_PASSWORD=…                  # letters and digits
#   swarmlet compose -p shop -f examples/shop.yml up --wait
#   curl -d tea http://NODE:8080/         # on any node: orders tea and shows all orders
x-server: &server
  image: ${IMAGE:-busybox:1.37}
  restart: always
  init: true  # httpd as process 1 would ignore the signal to stop
  healthcheck:
    test: nc localhost 80 < /dev/null  # tests only this task: a restart cannot repair a lost database
    interval: 2s                       # services that depend on it wait for the first success

services:
  web:
    <<: *server
    command: httpd -f -h /www
    ports: ["8080:80"]
    networks: [front]
    configs: [{source: page, target: /www/cgi-bin/index.cgi, mode: 0555}]
    depends_on:
      api: {condition: service_healthy}
    deploy:
      replicas: 2
      update_config: {order: start-first}  # no request is lost

  api:
    <<: *server
    command: httpd -f -h /api
    networks: [front, back]
    configs: [{source: orders, target: /api/cgi-bin/index.cgi, mode: 0555}]
    secrets: [db-password]
    depends_on:
      db: {condition: service_healthy}
    deploy:
      replicas: 2
      update_config: {order: start-first}

  db:
    <<: *server
    command: httpd -f -h /db
    networks: [back]
    configs:
      - {source: table, target: /db/cgi-bin/index.cgi, mode: 0555}
      - {source: users, target: /etc/httpd.conf}
    secrets: [db-password]
    volumes: ["data:/data"]
    deploy:
      x-swarmlet: {volumes: {policy: stay}}

networks:
  front:
  back: {internal: true}  # without access to the outside, and without published ports

volumes:
  data:  # the database stays with it; database.yml adds copies and backups

secrets:
  db-password: {environment: DB_PASSWORD}

configs:
  page:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\nOrders:\n'
      [ "$$REQUEST_METHOD" = POST ] && order=$$(cat)
      wget -qO- $${order:+--post-data "$$order"} http://api/ || echo 'No orders at the moment.'
  orders:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n'
      [ "$$REQUEST_METHOD" = POST ] && order=$$(cat)
      wget -qO- $${order:+--post-data "$$order"} "http://api:$$(cat /run/secrets/db-password)@db/"
  table:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n'
      [ "$$REQUEST_METHOD" = POST ] && { cat; echo; } >> /data/orders
      cat /data/orders
  users:
    template_driver: golang  # filled in on the node, in memory
    content: '/:api:{{secret "db-password"}}'
