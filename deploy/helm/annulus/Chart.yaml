apiVersion: v2
name: annulus
description: A sharded, replicated key-value store
type: application
version: 0.1.8
appVersion: "0.1.8"
# The chart uses the pod index label and the sleep action of preStop hooks.
kubeVersion: ">=1.30.0-0"
