# Envoy asks the gateway on port 8081, and reports to the one on port 8082. A request's header names its rule and its key.

static_resources:
  listeners:
    - address:
        socket_address: {address: 127.0.0.1, port_value: 8000}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: costs
                route_config:
                  virtual_hosts:
                    - name: costs
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          route: {cluster: application}
                http_filters:
                  # This filter also sees the 429 of a later one, so refused requests are reported too.
                  - name: envoy.filters.http.lua
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                      default_source_code:
                        inline_string: |
                          function envoy_on_request(request)
                            for _, rule in ipairs({"failures", "unit_failures"}) do
                              local user = request:headers():get(rule)
                              if user then request:streamInfo():dynamicMetadata():set("users", rule, user) end
                            end
                          end

                          function envoy_on_response(response)
                            local info, tokens = response:streamInfo(), response:headers():get("x-tokens")
                            if tokens then
                              info:filterState():set("envoy.ratelimit.hits_addend", "envoy.ratelimit.hits_addend", tokens)
                            end
                            if response:headers():get(":status") ~= "200" then
                              for rule, user in pairs(info:dynamicMetadata():get("users") or {}) do
                                info:dynamicMetadata():set("failed", rule, user)
                              end
                            end
                          end
                  - name: reports
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: costs
                      timeout: 30s
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service:
                          envoy_grpc: {cluster_name: reports}
                      rate_limits:
                        - apply_on_stream_done: true
                          actions: [request_headers: {header_name: tokens, descriptor_key: tokens}]
                        - apply_on_stream_done: true
                          actions: [request_headers: {header_name: unit_tokens, descriptor_key: unit_tokens}]
                        - apply_on_stream_done: true
                          actions: [metadata: {descriptor_key: failures, metadata_key: {key: failed, path: [key: failures]}}]
                        - apply_on_stream_done: true
                          actions:
                            - metadata: {descriptor_key: unit_failures, metadata_key: {key: failed, path: [key: unit_failures]}}
                  - name: asks
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: costs
                      timeout: 30s
                      failure_mode_deny: true
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service:
                          envoy_grpc: {cluster_name: asks}
                      rate_limits:
                        - hits_addend: {number: 0}
                          actions: [request_headers: {header_name: tokens, descriptor_key: tokens}]
                        - hits_addend: {number: 0}
                          actions: [request_headers: {header_name: unit_tokens, descriptor_key: unit_tokens}]
                        - hits_addend: {number: 0}
                          actions: [request_headers: {header_name: failures, descriptor_key: failures}]
                        - hits_addend: {number: 0}
                          actions: [request_headers: {header_name: unit_failures, descriptor_key: unit_failures}]
                        - hits_addend: {format: "%REQ(price)%"}
                          actions: [request_headers: {header_name: wallet, descriptor_key: wallet}]
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router

  clusters:
    - name: asks
      typed_extension_protocol_options: &http2
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options: {}
      load_assignment:
        cluster_name: asks
        endpoints: [lb_endpoints: [endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8081}}}]]
    - name: reports
      typed_extension_protocol_options: *http2
      load_assignment:
        cluster_name: reports
        endpoints: [lb_endpoints: [endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8082}}}]]
    - name: application
      load_assignment:
        cluster_name: application
        endpoints: [lb_endpoints: [endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 3000}}}]]
