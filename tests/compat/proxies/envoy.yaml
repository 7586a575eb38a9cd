# Envoy in front of the gRPC ports of three nodes. docs/stubs.md explains the settings.

static_resources:
  listeners:
    - address:
        socket_address: {address: 127.0.0.1, port_value: 8400}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": "type.googleapis.com/envoy.extensions.filters.network.\
                  http_connection_manager.v3.HttpConnectionManager"
                stat_prefix: larder
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  virtual_hosts:
                    - name: larder
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          route: {cluster: larder, timeout: 0s, idle_timeout: 0s}
  clusters:
    - name: larder
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: {http2_protocol_options: {max_concurrent_streams: 256}}
      load_assignment:
        cluster_name: larder
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 7400}}}
              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 7410}}}
              - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 7420}}}
