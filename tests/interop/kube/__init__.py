"""The checks of the Helm chart, and the Kubernetes cluster of one machine on which they run.

- `sandbox` keeps the cluster away from the host, `cluster` starts it, and `images` builds its images.
- `release`, `certificates` and `load` install the chart, issue its Secrets, and write to it.
- `values`, `manifests`, `upgrades`, `scaling` and `security` have the checks, and `scenarios` lists them.
"""
