# Notes in a volume. The volume is on one node: choose it with a label, and the service runs only there:
#   swarmlet node update --label-add notebook=true NODE
#   swarmlet compose -p notebook -f examples/notebook.yml up --wait
#   curl -d 'buy milk' http://NODE:8083/
services:
  notebook:
    image: ${IMAGE:-busybox:1.37}
    restart: always
    init: true
    command: httpd -f -h /www
    ports: ["8083:80"]
    volumes: ["notes:/notes"]
    configs: [{source: notes, target: /www/cgi-bin/index.cgi, mode: 0555}]
    deploy:
      placement: {constraints: [node.labels.notebook == true]}
      update_config: {order: stop-first}  # two tasks must never write at the same time
      x-swarmlet: {volumes: {policy: stay}}

volumes:
  notes:

configs:
  notes:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n'
      [ "$$REQUEST_METHOD" = POST ] && { cat; echo; } >> /notes/notes
      cat /notes/notes
