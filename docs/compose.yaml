# Three nodes of raftkit with one secret. See operate/containers.md.
x-node: &node
  image: raftkit # yours, built from the Containerfile
  restart: unless-stopped
  stop_grace_period: 30s # a stop may take 20 seconds
  environment:
    RAFTKIT_SECRET: ${RAFTKIT_SECRET:?put the secret into the file .env}
    RAFTKIT_ENDPOINTS: https://n1:7401,https://n2:7401,https://n3:7401

services:
  n1:
    <<: *node
    volumes: ["n1:/data"]
    command: >-
      node run --id=n1 --data-dir=/data/node --network=https://*:7401?advertise=https://n1:7401
      --initial-cluster=n1=https://n1:7401,n2=https://n2:7401,n3=https://n3:7401 --autopilot
  n2:
    <<: *node
    volumes: ["n2:/data"]
    command: >-
      node run --id=n2 --data-dir=/data/node --network=https://*:7401?advertise=https://n2:7401
      --initial-cluster=n1=https://n1:7401,n2=https://n2:7401,n3=https://n3:7401 --autopilot
  n3:
    <<: *node
    volumes: ["n3:/data"]
    command: >-
      node run --id=n3 --data-dir=/data/node --network=https://*:7401?advertise=https://n3:7401
      --initial-cluster=n1=https://n1:7401,n2=https://n2:7401,n3=https://n3:7401 --autopilot

volumes:
  n1:
  n2:
  n3:
