apiVersion: v2
name: larder
description: A replicated in-memory cache. An acknowledged write is on disk at a majority of the nodes.
type: application
version: 0.8.0
appVersion: "0.8.0"
# The first release with persistentVolumeClaimRetentionPolicy enabled by default.
kubeVersion: ">=1.27.0-0"
keywords:
  - cache
  - key-value
  - raft
annotations:
  artifacthub.io/license: Apache-2.0
