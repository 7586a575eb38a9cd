# The dynamic configuration for traefik.yaml.

http:
  routers:
    larder: {rule: PathPrefix(`/`), service: larder}
  services:
    larder:
      loadBalancer:
        servers:
          - url: h2c://127.0.0.1:7400
          - url: h2c://127.0.0.1:7410
          - url: h2c://127.0.0.1:7420
