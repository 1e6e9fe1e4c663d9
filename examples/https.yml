# Two services under one host name, with HTTPS on every node (docs/routes.md).
#   swarmlet compose -p site -f examples/https.yml up --wait
#   swarmlet certificate root > root.pem
#   curl --cacert root.pem https://site.localhost/ https://site.localhost/api/
# With DOMAIN=example.com, and both names in DNS, the certificates come from a public CA.
x-server: &server
  image: busybox
  restart: always
  command: ["sh", "-c", "echo \"$$ROLE from $$(hostname)\" > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
  init: true

services:
  web:
    <<: *server
    environment: {ROLE: web}
    deploy:
      replicas: 2
      x-swarmlet:
        http:
          hosts: ["${DOMAIN:-site.localhost}"]
          redirect-from: ["www.${DOMAIN:-site.localhost}"]
          port: 8080

  api:
    <<: *server
    environment: {ROLE: api}
    deploy:
      x-swarmlet:
        http: {hosts: ["${DOMAIN:-site.localhost}"], path: /api, strip-path: true, port: 8080}
