# Traefik on port 8000, in front of an application on port 3000, asks the gateway on port 8080 about each request.
#
#   traefik --configFile traefik.yaml

global:
  checkNewVersion: false
  sendAnonymousUsage: false

entryPoints:
  web:
    address: 127.0.0.1:8000
    # A router that names no entry point stays off those that may lack the limiter.
    asDefault: true
    # The limiter covers every router of this entry point, and runs before a router's own middlewares, such as a sign-in.
    # Every further entry point needs these two lines.
    http:
      middlewares: [quorate@file]
    # Behind a load balancer, list its addresses here and in rules.toml. It must overwrite X-Forwarded-Host.
    #forwardedHeaders: {trustedIPs: ["10.0.0.10"]}

providers:
  file:
    filename: traefik-routes.yaml
