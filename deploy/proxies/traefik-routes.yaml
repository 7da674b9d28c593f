# The dynamic configuration for traefik.yaml.

http:
  middlewares:
    # The entry point applies this. A router that listed it too would charge each request twice.
    quorate:
      chain:
        middlewares:
          #- cors
          - quorate-headers
          - quorate-ask
    # This lets a web page from another origin read a rejection. It also takes over CORS from the application, and
    # answers preflights itself.
    #cors:
      #headers:
        #accessControlAllowOriginList: [https://app.example]
        #accessControlAllowMethods: [GET, POST, PUT, PATCH, DELETE]
        #accessControlAllowHeaders: [Authorization, Content-Type, X-Api-Key]
        #accessControlExposeHeaders: [Retry-After, X-RateLimit-Limit, X-RateLimit-Remaining, X-RateLimit-Reset]
    # A load balancer passes on a caller's own values of these headers. Traefik fills in those that are absent.
    quorate-headers:
      headers:
        customRequestHeaders: {X-Forwarded-Method: "", X-Forwarded-Uri: ""}
    quorate-ask:
      forwardAuth:
        address: http://127.0.0.1:8080/auth
        # Without this, all callers behind a load balancer have its address. The entry point has already removed
        # the X-Forwarded-* headers of everyone but its trustedIPs.
        trustForwardHeader: true

  routers:
    application:
      rule: PathPrefix(`/`)
      entryPoints: [web]
      service: application

  services:
    application:
      loadBalancer:
        servers:
          - url: http://127.0.0.1:3000
