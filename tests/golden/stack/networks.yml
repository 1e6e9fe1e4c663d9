networks:
  front: {driver: macvlan, external: no}
  back: {ipam: {config: [{subnet: 10.9.0.0/24, range: x}]}, subnet: 10.0.0.0/8}
  "a b":
  six: {enable_ipv6: true}
services:
  web:
    image: x
    networks: [front, nowhere]
    ports: ["127.0.0.1:80:80", "80-81:80-82"]
  api:
    image: x
    networks:
      back: {ipv4_address: 10.9.0.4, alias: [x]}
      fronts:
    deploy: {endpoint_mode: vips}
  db:
    image: x
    networks: 5
    ports: [{target: 80-81, published: 80}]
