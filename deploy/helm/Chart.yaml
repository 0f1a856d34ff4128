apiVersion: v2
name: mneme
description: A distributed parameter server and embedding store
type: application
version: 0.8.0
appVersion: "0.8.0"
kubeVersion: ">= 1.25.0-0"
