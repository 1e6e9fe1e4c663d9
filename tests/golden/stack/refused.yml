version: "3.8"
include: [other.yml, {path: []}]
services:
  web:
    image: nginx:${TAG:-latest}
    env_file: [s, {path: t, required: false}]
    depends_on: {db: {condition: service_ready}, web: }
    command: echo $$HOME ${USER:?who are you}
    cpu_shares: 5
    volumes_from: [db]
    deploy:
      endpoint_mode: dnsrr
      replicas: ${N}x
      x-swarmlet: {lb: {stick: client-ip}, glitter: true}
  db:
    extends: {file: common.yml, service: db}
    image: postgres:${}
  one:
    extends: two
  two:
    extends: {service: one}
  three:
    extends: four
    image: ${A:-${B:-c}
