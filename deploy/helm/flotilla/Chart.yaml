apiVersion: v2
name: flotilla
description: A replicated key-value store for Redis and HTTP clients
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.25.0-0"
