# Jobs that wait for each other: one fetches numbers, four parallel tasks add them up, one reports the sum.
#   swarmlet compose -p pipeline -f examples/pipeline.yml up --wait
#   curl http://NODE:8081/total
x-job: &job
  image: ${IMAGE:-busybox:1.37}
  environment: {SLOT: "{{.Task.Slot}}"}  # slots of a job start at 0

services:
  # A task can run on any node, and twice if a node is lost. So each task stores its result under its own name.
  store:
    image: ${IMAGE:-busybox:1.37}
    restart: always
    init: true
    command: httpd -f -h /store
    ports: ["8081:80"]
    configs: [{source: put, target: /store/cgi-bin/put, mode: 0555}]
    healthcheck: {test: nc localhost 80 < /dev/null, interval: 2s}

  fetch:
    <<: *job
    command: sh -c 'wget -qO- --post-data "$$(seq 1000)" http://store/cgi-bin/put?numbers'
    depends_on:
      store: {condition: service_healthy}
    deploy: &once
      mode: replicated-job
      restart_policy: {condition: on-failure, max_attempts: 3}

  add:
    <<: *job
    command:
      - sh
      - -ec
      - |
        sum=$$(wget -qO- http://store/numbers | awk -v n=$$SLOT 'NR % 4 == n { s += $$1 } END { print s }')
        wget -qO- --post-data $$sum http://store/cgi-bin/put?sum-$$SLOT
    depends_on:
      fetch: {condition: service_completed_successfully}
    deploy:
      <<: *once
      replicas: 4

  report:
    <<: *job
    command:
      - sh
      - -ec
      - |
        sums=$$(wget -qO- http://store/sum-0 http://store/sum-1 http://store/sum-2 http://store/sum-3)
        wget -qO- --post-data $$(($$(echo $$sums | tr ' ' +))) http://store/cgi-bin/put?total
    depends_on:
      add: {condition: service_completed_successfully}
    deploy: *once

configs:
  put:
    content: |
      #!/bin/sh
      { cat; echo; } > "/store/$${QUERY_STRING##*/}"
      printf 'Content-Type: text/plain\n\n'
