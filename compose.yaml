# Three nodes of Larder on one machine, for development.
#
#   docker compose up --build --detach --wait
#   docker compose exec larder-0 larder set greeting hello
#   docker compose exec larder-2 larder get greeting
#   docker compose down                    (add --volumes to remove the data too)
#
# Clients on this machine connect to 127.0.0.1:7400, :7410 or :7420. Containers on the same network
# connect to larder-0:7400, larder-1:7400 or larder-2:7400. Redis clients use port 6379, 6389 or
# 6399, and 6379 of each container.
name: larder

x-node: &node
  image: larder
  # No registry has this image: larder-0 builds it.
  pull_policy: never
  command: [serve]
  restart: unless-stopped
  # Gives the node time to transfer leadership and finish the requests in progress.
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 512m
  healthcheck:
    test: [CMD, /usr/local/bin/larder, healthcheck, --ready]
    interval: 5s
    timeout: 5s
    start_period: 60s
    retries: 3

x-settings: &settings
  # Every node gets the same list of all nodes. LARDER_NAME says which one it is.
  LARDER_PEERS: 0=larder-0:7401,1=larder-1:7401,2=larder-2:7401
  LARDER_DATA_DIR: /var/lib/larder
  # Where commands in the containers find the nodes.
  LARDER_ENDPOINTS: larder-0:7400,larder-1:7400,larder-2:7400
  # No keys: the ports are published on this machine only.
  LARDER_INSECURE: "true"

services:
  larder-0:
    <<: *node
    # Only this service builds the image: two builds of one name fail.
    build:
      context: .
      # Minutes faster to build than the default, but slower nodes.
      args: { BINARY: quick }
    environment:
      <<: *settings
      LARDER_NAME: "0"
      # The address that the node reports to clients: its published port on this machine.
      LARDER_ADVERTISE_CLIENT: 127.0.0.1:7400
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7402:7402", "127.0.0.1:6379:6379"]
    volumes: [data-0:/var/lib/larder]

  larder-1:
    <<: *node
    environment:
      <<: *settings
      LARDER_NAME: "1"
      LARDER_ADVERTISE_CLIENT: 127.0.0.1:7410
    ports: ["127.0.0.1:7410:7400", "127.0.0.1:7412:7402", "127.0.0.1:6389:6379"]
    volumes: [data-1:/var/lib/larder]

  larder-2:
    <<: *node
    environment:
      <<: *settings
      LARDER_NAME: "2"
      LARDER_ADVERTISE_CLIENT: 127.0.0.1:7420
    ports: ["127.0.0.1:7420:7400", "127.0.0.1:7422:7402", "127.0.0.1:6399:6379"]
    volumes: [data-2:/var/lib/larder]

# A data directory is a member of the cluster: never share or copy a volume.
volumes:
  data-0:
  data-1:
  data-2:
