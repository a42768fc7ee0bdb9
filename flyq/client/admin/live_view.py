"""Transitional name of `admin._cluster`."""

from flyq.client.admin.admin import Admin
from flyq.client.admin.cluster import ClusterAdmin


class LiveView:
    @staticmethod
    def of(admin: Admin) -> ClusterAdmin:
        return admin._cluster
