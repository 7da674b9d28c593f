# Traefik on port 8000, in front of an application on port 3000, asks the gateway on port 8080 about each request.
#
#   traefik --configFile traefik.yaml

global:
  checkNewVersion: false
  sendAnonymousUsage: false

entryPoints:
  web:
    address: 127.0.0.1:8000

providers:
  file:
    filename: traefik-routes.yaml
