# One image for the three stack files in this folder.
FROM debian:12-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends \
      etcd-server etcd-client nats-server patroni python3-etcd postgresql-15 \
 && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/15
