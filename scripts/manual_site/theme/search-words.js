// What the search knows about words. Pagefind itself takes care of endings such as -s and -ing.

// Words of a question that say nothing about its subject.
export const FILLERS = new Set(
  `a about all am an and another any are aren as at be been behind best between but by can cannot
  could did didn do does doesn don everything for from get gets goes got had has have how
  i if in into is isn it its just like make me much must my need needs not of on only or our
  please possible put s see should so some something swarmlet than that the their them then there
  these they this to too use using vs want was we were what when where which why will with won
  work works would you your`.split(/\s+/),
);

// Before the colon, words that readers bring along. After it, the manual's words for the same.
const TRANSLATIONS = `
  server host machine vm vps box: node, machine
  node: machine
  master: manager, leader
  container pod: task, service, container
  app application project: application, service, stack
  instance: replica, task
  k8s k3s kubectl helm: kubernetes
  yaml yml manifest: compose file, stack file
  delete destroy erase rm: remove, delete
  remove: delete
  create new: add, create
  update: upgrade
  change edit modify: change, update
  rollback revert undo: roll back, undo
  rollout redeploy: deploy, update
  start begin quickstart started beginner: tutorial
  setup: install
  requirement prerequisite hardware: requirements
  crash crashloop crashloopbackoff error: fail, crash
  broken: fail, gone
  stuck hang: hang, stuck, pending, wait
  debug troubleshoot diagnose: find out why, troubleshooting
  down dead offline outage crashed: gone, dies, lost, down
  ha redundancy redundant: highly available, failover
  db mysql mariadb mongo mongodb: database
  postgres pg: postgresql
  storage pvc pv persistence: volume
  snapshot: backup
  recover: restore
  ssl tls cert letsencrypt acme certbot: certificate, https
  ingress traefik nginx caddy vhost: route
  hostname subdomain url: domain
  expose: publish, route
  lb loadbalancer: load balancer
  communicate: talk, reach
  env dotenv: environment variables
  configmap: config
  credential: secret, password
  auth authentication login: login, password
  sso oauth oidc: single sign
  user account teammate coworker: colleague, client
  permission rbac: role, rights, access
  readonly: viewer
  whitelist: allowlist
  cron cronjob crontab: schedule
  healthcheck liveness probe: health check
  hpa: autoscaling
  ram oom: memory
  monitoring observability: monitor, metrics
  alert alerting notify notified: notification
  gui ui portainer: web page, dashboard
  bash sh terminal ssh: shell
  ci cd cicd jenkins: pipeline
  cordon: drain
  taint selector: constraint, placement
  arm arm64 aarch64 amd64 x86 raspberry: arm64, architecture
  cleanup clean prune: prune, free space
  datacenter region: data center
  multiple: several
  egress outbound: outgoing
  vanish disappear: disappear, lost
  mute snooze: silence
  skip: exclude
  unsupported limitation: supported, never
  loading unreachable: reachable, load
  os: operating system
  timezone: time zone
  price pricing licence: cost, license
  glossary terminology: concepts
  view show tail: read, show
`;

export const SYNONYMS = new Map(
  TRANSLATIONS.trim()
    .split("\n")
    .flatMap((line) => {
      const [theirs, ours] = line.trim().split(": ");
      return theirs.split(" ").map((word) => [word, ours.split(", ").filter((our) => our !== word)]);
    }),
);
