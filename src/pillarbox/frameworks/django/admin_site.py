"""Adds the dashboard to an admin site. This module can be imported before the apps are loaded."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django.contrib.admin import AdminSite


def register_admin(site: AdminSite) -> None:
    """Add the dashboard to a custom admin site. The default site, ``admin.site``, already has it.

    Args:
        site: The site. Its own access check applies in addition to Pillarbox's permissions.

    Example:
        In an app's ``admin.py``:

            operations = AdminSite(name="operations")
            register_admin(operations)
    """
    from pillarbox.frameworks.django.admin import DashboardAdmin
    from pillarbox.frameworks.django.models import Dashboard

    site.register(Dashboard, DashboardAdmin)
