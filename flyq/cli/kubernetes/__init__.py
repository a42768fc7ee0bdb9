"""`flyq kubernetes`: the commands that the Helm chart's containers run."""
