"""The few tools of Kafka's images that health checks and init containers run. Only FlyQ's image has this package.

`install.py` writes a script for each tool in `catalog.py`, and the script runs `__main__.py`. `topics.py`,
`api_versions.py`, `cluster.py` and `cub.py` reach a broker through `admin.py`. `storage.py` and `zookeeper.py` let
start scripts pass steps that FlyQ does not need. `refusal.py` answers for all other tools and options.

A health check starts every few seconds, so these modules import neither the broker nor FlyQ's command line.
"""
