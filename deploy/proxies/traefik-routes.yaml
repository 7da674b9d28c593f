# The dynamic configuration for traefik.yaml.

http:
  middlewares:
    quorate:
      forwardAuth:
        address: http://127.0.0.1:8080/auth
        # Traefik then overwrites the X-Forwarded-* headers that the gateway reads.
        trustForwardHeader: false
        maxResponseBodySize: 65536

  routers:
    application:
      rule: PathPrefix(`/`)
      middlewares: [quorate]
      service: application

  services:
    application:
      loadBalancer:
        servers:
          - url: http://127.0.0.1:3000
