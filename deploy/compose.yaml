# A three-broker cluster on one machine. From the repository root:
#
#   docker build -f deploy/Dockerfile -t flyq .
#   mkdir flyq-client
#   docker compose -f deploy/compose.yaml run --rm init      once: creates the cluster ID, certificates and configuration
#   docker compose -f deploy/compose.yaml up -d
#   flyq admin cluster health --config flyq-client/client.toml
#
# flyq-client/client.toml contains the admin password, and authority.key renews certificates: keep both private.
# Local clients connect to localhost:7171, :7271 and :7371.
# For remote clients or other containers, set FLYQ_ADVERTISE=this-machine.example for both init and up.
# To accept Kafka clients, add -f deploy/compose.kafka.yaml to up.
# FLYQ_CLIENT overrides ./flyq-client, and FLYQ_IMAGE overrides the image.
x-broker: &broker
  image: ${FLYQ_IMAGE:-flyq}
  restart: unless-stopped # on-failure would leave a cluster down after an orderly restart of its machine
  stop_grace_period: 90s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  init:
    image: ${FLYQ_IMAGE:-flyq}
    profiles: [init]
    user: "0:0"
    entrypoint: ["sh", "-c"]
    command:
      - >
        for n in 1 2 3; do
        if [ -e "/nodes/$$n/flyq.toml" ]; then echo "node $$n is already configured; nothing was changed" >&2; exit 1; fi;
        done;
        flyq admin cluster init --dir /tmp/new --name "$$ADVERTISE"
        --brokers 1@node-1:7171:7172:7173,2@node-2:7271:7172:7173,3@node-3:7371:7172:7173 --format json >/dev/null &&
        for n in 1 2 3; do cp -a "/tmp/new/$$n/." "/nodes/$$n/" && chown -R 10001:10001 "/nodes/$$n" || exit 1; done &&
        sed "s/node-[123]:/$$ADVERTISE:/g" /tmp/new/client.toml >/client/client.toml &&
        cp /tmp/new/authority.pem /tmp/new/authority.key /client &&
        chmod 600 /client/client.toml /client/authority.key && chown --reference=/client /client/* &&
        echo "the cluster was created"
    environment:
      ADVERTISE: ${FLYQ_ADVERTISE:-localhost}
    volumes:
      - ${FLYQ_CLIENT:-../flyq-client}:/client
      - node-1:/nodes/1
      - node-2:/nodes/2
      - node-3:/nodes/3

  node-1:
    <<: *broker
    hostname: node-1
    environment:
      FLYQ_LISTEN__ADVERTISE: ${FLYQ_ADVERTISE:-localhost}:7171
    ports: ["127.0.0.1:7171:7171"]
    volumes: ["node-1:/var/lib/flyq"]

  node-2:
    <<: *broker
    hostname: node-2
    environment:
      FLYQ_LISTEN__ADVERTISE: ${FLYQ_ADVERTISE:-localhost}:7271
    ports: ["127.0.0.1:7271:7271"]
    volumes: ["node-2:/var/lib/flyq"]

  node-3:
    <<: *broker
    hostname: node-3
    environment:
      FLYQ_LISTEN__ADVERTISE: ${FLYQ_ADVERTISE:-localhost}:7371
    ports: ["127.0.0.1:7371:7371"]
    volumes: ["node-3:/var/lib/flyq"]

volumes:
  node-1:
  node-2:
  node-3:
