"""Django migrations. Each one applies all of Pillarbox's own schema migrations up to the installed release."""
