apiVersion: v2
name: coordd
description: Service discovery, keys and locks, with the APIs of Consul and etcd
type: application
version: 0.11.0
appVersion: "0.11.0"
kubeVersion: ">=1.26.0-0"
keywords: [consul, etcd, raft, service-discovery]
