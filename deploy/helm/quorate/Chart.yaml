apiVersion: v2
name: quorate
description: A Raft-replicated rate limiter, with a gateway for Envoy, HTTP and forward auth
type: application
version: 0.8.0
appVersion: "0.8.0"
kubeVersion: ">=1.28.0-0"
keywords: [rate-limiting, raft, envoy]
