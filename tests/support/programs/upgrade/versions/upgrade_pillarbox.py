"""Install the revision of the release that runs this migration."""

from alembic import op

from pillarbox import install
from pillarbox.db.migrations.scripts import latest_revision

revision = "upgrade_pillarbox"
down_revision = None


def upgrade() -> None:
    install(op, revision=latest_revision())
