# PostgreSQL under Patroni: a primary and two replicas (docs/budgets.md). It needs etcd:
#   openssl rand -hex 16 | tr -d '\n' | swarmlet secret create pg-password -
#   swarmlet compose -p data -f examples/clustered/etcd.yml -f examples/clustered/patroni.yml up --wait --build
# Clients in the stack's network find the primary with
#   postgresql://postgres@pg-1,pg-2,pg-3/postgres?target_session_attrs=read-write
services:
  pg:
    image: members:1
    restart: always
    build: .
    command: patroni /patroni.yml
    hostname: pg-{{.Task.Slot}}
    user: postgres
    init: true
    configs: [{source: patroni, target: /patroni.yml}]
    secrets: [pg-password]
    volumes: ["pg:/var/lib/postgresql"]
    stop_grace_period: 1m  # a primary writes a checkpoint, and hands over
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      x-swarmlet:
        min-available: 2  # a commit needs the primary and one replica
        # Patroni's own checks also pass a replica that does not replicate. PostgreSQL's alone
        # passes one that Patroni still lists as starting, and would not promote.
        ready:
          command: >-
            /usr/lib/postgresql/15/bin/psql -Atc "select (not pg_is_in_recovery() or exists
            (select from pg_stat_wal_receiver where status = 'streaming')) and exists
            (select from pg_stat_activity where application_name = 'Patroni')" | grep t
          optional: false
        volumes: {policy: stay}

configs:
  patroni:
    template_driver: golang
    content: |
      scope: pg
      name: pg-{{.Task.Slot}}
      etcd3: {host: "etcd:2379", use_proxies: true}  # the virtual address, which stays
      restapi:
        listen: 0.0.0.0:8008
        connect_address: pg-{{.Task.Slot}}:8008
        authentication: {username: patroni, password: '{{secret "pg-password"}}'}
      bootstrap:
        dcs:
          ttl: 20
          loop_wait: 2
          retry_timeout: 9
          synchronous_mode: true
          synchronous_mode_strict: true
          postgresql: {use_pg_rewind: true}
        initdb: [data-checksums, {encoding: UTF8}]
      postgresql:
        listen: 0.0.0.0:5432
        connect_address: pg-{{.Task.Slot}}:5432
        bin_dir: /usr/lib/postgresql/15/bin
        data_dir: /var/lib/postgresql/data
        pgpass: /tmp/pgpass
        pg_hba:
          - local all postgres peer
          - host all all all scram-sha-256
          - host replication all all scram-sha-256
        authentication:
          superuser: {username: postgres, password: '{{secret "pg-password"}}'}
          replication: {username: replicator, password: '{{secret "pg-password"}}'}

volumes:
  pg: {name: '{{.Service.Name}}-{{.Task.Slot}}'}

secrets:
  pg-password: {external: true}
