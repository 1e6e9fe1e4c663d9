// What the search knows about words. Pagefind itself takes care of endings such as -s and -ing.

// Words of a question that say nothing about its subject.
export const FILLERS = new Set(
  `a about all am an and another any are aren as at be been behind best between but by can cannot
  could did didn do does doesn don everything for from get gets goes got had has have how
  i if in into is isn it its just like make me much must my need needs not of on only or our
  please possible put s see should so some something swarmlet than that the their them then there
  these they this to too use using very vs want was we were what when where which why will with won
  work works would you your`.split(/\s+/),
);

// When a fault happened says nothing about it, and "last night" would find the nightly jobs.
export const TIMES = /\b(last (night|week)|this morning|yesterday|today|suddenly|anymore)\b/g;

// These count as one word. Or "set up HTTPS" would find each heading that has "set" and "up".
export const TWO_WORD_VERBS =
  /\b(?=set up|back up|clean up|roll back|roll out)(\w+) (up|back|out)\b/g;

// Before the colon, words that readers bring along. After it, the manual's words for the same.
const TRANSLATIONS = `
  server host machine vm vps box: node, machine
  node: machine
  master: manager, leader
  container pod: task, service, container
  app application project: application, service, stack
  instance: replica, task
  copies: replicas
  k8s k3s kubectl helm: kubernetes
  yaml yml manifest: compose file, stack file
  delete destroy erase rm: remove, delete
  remove: delete, revoke
  create new: add, create
  update: upgrade
  change edit modify: change, update
  rollback revert undo: roll back, undo
  rollout redeploy: deploy, update
  release: deployment
  migrate transfer relocate: move
  start begin quickstart started beginner: tutorial
  setup: set up, install
  backup: back up
  requirement prerequisite hardware: requirements
  crash crashloop crashloopbackoff error: fail, crash
  broken: fail, gone
  forever: hang, long
  stuck hang: hang, stuck, pending, wait
  debug troubleshoot diagnose: find out why, troubleshooting
  down dead offline outage crashed: gone, dies, lost, down
  ha redundancy redundant: highly available, failover
  db mysql mariadb mongo mongodb redis sqlite: database
  postgres postgresql pg: postgresql, database
  storage pvc pv persistence: volume
  snapshot: backup
  recover: restore
  ssl tls cert letsencrypt acme certbot: certificate, https
  ingress traefik nginx caddy vhost: route
  hostname subdomain url: domain
  expose: publish, route
  lb loadbalancer: load balancer
  communicate: talk, reach
  connect: reach
  website: site
  env dotenv: environment variables
  configmap: config
  credential: secret, password
  auth authentication login: login, log in, password
  sso oauth oidc: single sign
  user account teammate coworker employee: colleague, user, client
  permission rbac: role, rights, access
  unauthorized unauthorised forbidden denied: refused, denied
  readonly: viewer
  whitelist: allowlist
  blacklist ban: block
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
  single: one
  egress outbound: outgoing
  vanish disappear: disappear, lost
  forgot forget: lost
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
