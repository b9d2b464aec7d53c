"""Adds the pages of ``admin.py`` to an admin site. This module can be imported before the apps are loaded."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django.contrib.admin import AdminSite


def register_admin(site: AdminSite) -> None:
    """Add Pillarbox's pages to a custom admin site. The default site, ``admin.site``, already has them.

    Args:
        site: The site. Its own access check applies in addition to Pillarbox's permissions.

    Example:
        In an app's ``admin.py``:

            operations = AdminSite(name="operations")
            register_admin(operations)
    """
    from pillarbox.frameworks.django.admin import MODEL_ADMINS

    for model, model_admin in MODEL_ADMINS.items():
        site.register(model, model_admin)
