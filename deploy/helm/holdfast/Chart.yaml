apiVersion: v2
name: holdfast
description: A replicated, durable cache that serves the last good value while the upstream is slow or down
type: application
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.29.0-0"
keywords: [cache, raft, grpc, stale-while-revalidate, stale-if-error]
annotations:
  artifacthub.io/category: database
  artifacthub.io/license: Apache-2.0
  artifacthub.io/changes: |
    - The first chart
  artifacthub.io/images: |
    - name: holdfast
      image: set-image-registry.invalid/holdfast:0.2.0
