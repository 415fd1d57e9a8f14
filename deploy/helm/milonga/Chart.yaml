apiVersion: v2
name: milonga
description: A replicated shared log that serves etcd's API and Kafka's protocol
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.25.0-0"
