# Three members of etcd as one service, on three nodes (docs/budgets.md):
#   swarmlet compose -p data -f examples/clustered/etcd.yml up --wait --build
# Clients in the stack's network use http://etcd:2379, without a password.
services:
  etcd:
    image: members:1
    restart: always
    build: .
    command: etcd
    hostname: etcd-{{.Task.Slot}}
    environment:
      ETCD_NAME: etcd-{{.Task.Slot}}
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-{{.Task.Slot}}:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-{{.Task.Slot}}:2380
      ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      ETCD_PRE_VOTE: "true"  # a member that returns starts no election
    init: true
    volumes: ["etcd:/data"]
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      x-swarmlet:
        min-available: majority
        ready: {http: 2379/health, interval: 2s, optional: false}
        volumes: {policy: stay}

volumes:
  etcd: {name: '{{.Service.Name}}-{{.Task.Slot}}'}
