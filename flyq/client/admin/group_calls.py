"""Transitional name of `admin._groups`."""

from flyq.client.admin.admin import Admin
from flyq.client.admin.groups import GroupAdmin


class GroupCalls:
    @staticmethod
    def of(admin: Admin) -> GroupAdmin:
        return admin._groups
