apiVersion: v2
name: flyq
description: A FlyQ cluster with TLS, authentication and a Kafka listener
type: application
version: 0.13.0
appVersion: "0.13.0"
kubeVersion: ">=1.28.0-0"
