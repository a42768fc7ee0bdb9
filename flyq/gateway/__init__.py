"""The client port: the native protocol upgrade, health, metrics, REST and the dashboard.

`ui/` holds plain JavaScript modules, with no build step or library. Each page subscribes to REST responses through one
`/v1/live` stream, so scripts can read everything that the dashboard shows. Values are inserted as text, under the
content security policy in `assets.py`.
"""
