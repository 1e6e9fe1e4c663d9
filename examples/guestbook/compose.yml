# The application of docs/tutorial.md: a guestbook with PostgreSQL and HTTPS.
x-swarmlet:
  atomic: true  # if one service fails, the whole deployment is taken back

services:
  web:
    build: .
    init: true
    restart: always
    environment: {PGHOST: db, PGUSER: postgres, PGDATABASE: guestbook}
    secrets: [db_password]
    depends_on:
      db: {condition: service_healthy}
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8080/health')"]
      interval: 5s
      start_period: 1m
      start_interval: 500ms  # a new task gets clients as soon as it works
    deploy:
      replicas: 2
      update_config: {order: start-first}  # an old task stops when its successor is healthy
      x-swarmlet:
        http: {hosts: ["${DOMAIN:?set it to the name of your site}"], port: 8080}

  db:
    image: ${POSTGRES_IMAGE:-postgres:15}
    restart: always
    environment: {POSTGRES_DB: guestbook, POSTGRES_PASSWORD_FILE: /run/secrets/db_password}
    secrets: [db_password]
    volumes: ["data:/var/lib/postgresql/data"]
    stop_signal: SIGINT  # does not wait for clients to disconnect
    healthcheck:
      test: pg_isready -h 127.0.0.1 -U postgres
      interval: 5s
      start_period: 5m
      start_interval: 500ms
    deploy:
      x-swarmlet:
        volumes: {database: postgres, copies: 2}  # a second node has each commit, and can take over

volumes:
  data:

secrets:
  db_password: {external: true, name: guestbook_db_password}
