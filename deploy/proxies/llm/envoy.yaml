# Envoy on port 8000, in front of a language model's API on port 3000. The gateway on port 8081 reserves an estimate for
# each request, and settles it at the count in the response. The rule is in ratelimit/config/llm.yaml.
#
#   HOST=127.0.0.1 GRPC_HOST=127.0.0.1 RUNTIME_ROOT=ratelimit QUORATE_GATEWAY_RETRY_AFTER=true quorate-gateway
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
                      timeout: 4s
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
                  # A response passes the filters from last to first, so this one sees what the next two have read.
                  - name: envoy.filters.http.lua
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                      default_source_code:
                        inline_string: |
                          -- Keep this equal to the rule's cost.
                          local ESTIMATE = 4000
                          local LAST_EVENTS = {message_stop = true, ["response.completed"] = true, ["response.incomplete"] = true}

                          -- After a timeout, or a response that Envoy could not pass on, the model may have done the work.
                          local function is_refusal(headers)
                            local status = tonumber(headers:get(":status"))
                            local is_from_model = headers:get("x-envoy-upstream-service-time") ~= nil
                            return status == 503 or (is_from_model and status >= 400 and status ~= 504)
                          end

                          local function count(usage)
                            if usage.total or not (usage.input or usage.output) then return usage.total end
                            return (usage.input or 0) + (usage.output or 0) + (usage.cache_write or 0) + (usage.cache_read or 0)
                          end

                          -- A stream can be cut at any time, so only its final count may lower the charge.
                          local function report(response, is_complete)
                            local metadata = response:streamInfo():dynamicMetadata()
                            local usage = metadata:get("usage") or {}
                            local tokens = count(usage)
                            if tokens and (is_complete or LAST_EVENTS[usage.event] or tokens > ESTIMATE) then
                              metadata:set("llm", "tokens", tokens)
                            end
                          end

                          function envoy_on_response(response)
                            if is_refusal(response:headers()) then
                              response:streamInfo():dynamicMetadata():set("llm", "tokens", 0)
                            end
                            local tail = ""
                            for chunk in response:bodyChunks() do
                              -- Many clients hang up at the last event, before the response ends.
                              local length = math.min(chunk:length(), 32)
                              tail = tail:sub(-32) .. chunk:getBytes(chunk:length() - length, length)
                              report(response, tail:find("\ndata: ?%[DONE%]") ~= nil)
                            end
                            report(response, true)
                          end
                  - name: envoy.filters.http.json_to_metadata
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.json_to_metadata.v3.JsonToMetadata
                      response_rules:
                        allow_content_types_regex: {regex: "application/json(;.*)?"}
                        rules:
                          - &total
                            selectors: [{key: usage}, {key: total_tokens}]
                            on_present: &as_total {metadata_namespace: usage, key: total, type: NUMBER}
                          - &input
                            selectors: [{key: usage}, {key: input_tokens}]
                            on_present: &as_input {metadata_namespace: usage, key: input, type: NUMBER}
                          - &output
                            selectors: [{key: usage}, {key: output_tokens}]
                            on_present: &as_output {metadata_namespace: usage, key: output, type: NUMBER}
                          - &cache_write
                            selectors: [{key: usage}, {key: cache_creation_input_tokens}]
                            on_present: &as_cache_write {metadata_namespace: usage, key: cache_write, type: NUMBER}
                          - &cache_read
                            selectors: [{key: usage}, {key: cache_read_input_tokens}]
                            on_present: &as_cache_read {metadata_namespace: usage, key: cache_read, type: NUMBER}
                  # A stream of chat completions has a count only if its request sets "stream_options": {"include_usage": true}.
                  - name: envoy.filters.http.sse_to_metadata
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.sse_to_metadata.v3.SseToMetadata
                      response_rules:
                        # The last event may repeat the whole answer. This is the most that Envoy allows.
                        max_event_size: 10485760
                        content_parser:
                          name: envoy.content_parsers.json
                          typed_config:
                            "@type": type.googleapis.com/envoy.extensions.content_parsers.json.v3.JsonContentParser
                            rules:
                              - rule: *total
                              - rule: *input
                              - rule: *output
                              - rule: *cache_write
                              - rule: *cache_read
                              - rule: {selectors: [{key: response}, {key: usage}, {key: total_tokens}], on_present: *as_total}
                              - rule: {selectors: [{key: response}, {key: usage}, {key: input_tokens}], on_present: *as_input}
                              - rule: {selectors: [{key: response}, {key: usage}, {key: output_tokens}], on_present: *as_output}
                              - rule: {selectors: [{key: message}, {key: usage}, {key: input_tokens}], on_present: *as_input}
                              - rule: {selectors: [{key: message}, {key: usage}, {key: output_tokens}], on_present: *as_output}
                              - rule: {selectors: [{key: message}, {key: usage}, {key: cache_creation_input_tokens}], on_present: *as_cache_write}
                              - rule: {selectors: [{key: message}, {key: usage}, {key: cache_read_input_tokens}], on_present: *as_cache_read}
                              - rule: {selectors: [{key: type}], on_present: {metadata_namespace: usage, key: event, type: STRING}}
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
