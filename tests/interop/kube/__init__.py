"""A Kubernetes cluster for tests: a real control plane on loopback, and podman in place of the kubelets."""
