# Envoy on port 8000, in front of a language model's API on port 3000. The gateway on port 8081 reserves an estimate for
# each request, and settles it at the count in the response. The rule is in ratelimit/config/llm.yaml.
#
#   RUNTIME_ROOT=ratelimit QUORATE_GATEWAY_RETRY_AFTER=true quorate-gateway
#   envoy -c envoy.yaml

static_resources:
  listeners:
    - name: llm
      address:
        socket_address: {address: 127.0.0.1, port_value: 8000}
      # A response that is not streamed must fit into this, because Envoy parses it whole.
      per_connection_buffer_limit_bytes: 16777216
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: llm
                route_config:
                  virtual_hosts:
                    - name: llm
                      domains: ["*"]
                      # Envoy cannot read the count from a compressed response.
                      request_headers_to_remove: [accept-encoding]
                      routes:
                        # Your authentication must set x-tenant, or a caller could choose its budget.
                        - match:
                            prefix: /
                            headers:
                              - {name: x-tenant, string_match: {safe_regex: {regex: ".+"}}}
                          route: {cluster: model, timeout: 300s}
                        - match: {prefix: /}
                          direct_response: {status: 401}
                http_filters:
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: llm
                      timeout: 2s
                      failure_mode_deny: true
                      status_on_error: {code: ServiceUnavailable}
                      enable_x_ratelimit_headers: DRAFT_VERSION_03
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service:
                          envoy_grpc: {cluster_name: quorate}
                      rate_limits:
                        - actions:
                            - request_headers: {header_name: x-tenant, descriptor_key: tenant}
                        # After the response, this returns the reservation with the count. Without one, the estimate stays.
                        - apply_on_stream_done: true
                          hits_addend: {format: "%DYNAMIC_METADATA(llm:tokens)%"}
                          actions:
                            - metadata:
                                descriptor_key: quorate_reservation
                                metadata_key:
                                  key: envoy.filters.http.ratelimit
                                  path: [{key: reservation}]
                  - name: envoy.filters.http.json_to_metadata
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.json_to_metadata.v3.JsonToMetadata
                      response_rules:
                        allow_content_types_regex: {regex: "application/json(;.*)?"}
                        rules:
                          - &count
                            selectors: [{key: usage}, {key: total_tokens}]
                            on_present: {metadata_namespace: llm, key: tokens, type: NUMBER}
                  # A stream has a count only if its request sets "stream_options": {"include_usage": true}.
                  - name: envoy.filters.http.sse_to_metadata
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.sse_to_metadata.v3.SseToMetadata
                      response_rules:
                        content_parser:
                          name: envoy.content_parsers.json
                          typed_config:
                            "@type": type.googleapis.com/envoy.extensions.content_parsers.json.v3.JsonContentParser
                            rules:
                              - rule: *count
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router

  clusters:
    - name: quorate
      connect_timeout: 1s
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options: {}
      load_assignment:
        cluster_name: quorate
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address: {address: 127.0.0.1, port_value: 8081}
    - name: model
      load_assignment:
        cluster_name: model
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address: {address: 127.0.0.1, port_value: 3000}
