# Traefik in front of the gRPC ports of three nodes: the static configuration. Start Traefik in this
# directory. docs/stubs.md explains the settings.

global:
  checkNewVersion: false
  sendAnonymousUsage: false

providers:
  file: {filename: traefik-routes.yaml}

entryPoints:
  larder:
    address: 127.0.0.1:8400
    transport:
      respondingTimeouts: {readTimeout: 0}
