"""Run a broker as a pod of the Helm chart's StatefulSet. See docs/operations/kubernetes.md.

Each pod runs `flyq/cli/kubernetes/broker_pod.py`, which prepares its volume and then runs the broker.

- `state.py` decides whether to found a cluster, and `rollout.py` when a pod is ready, may stop, votes or is surplus.
  Their state is in a Secret and on the volumes.
- `racks.py` turns a node's zone into the broker's rack.
- `claim.py` detects a restored volume, and `restored.py` decides how its broker continues.
"""
