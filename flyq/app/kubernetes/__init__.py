"""Run a broker as a pod of the Helm chart's StatefulSet. See docs/operations/kubernetes.md."""
