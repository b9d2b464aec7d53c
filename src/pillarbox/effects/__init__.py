"""Call external services from a handler, for work that a database cannot roll back, such as payments and emails."""

from pillarbox.effects.calls import MANUAL, SAME_KEY, InDoubt, Lookup
from pillarbox.effects.effects import Effects, Steps

__all__ = ["MANUAL", "SAME_KEY", "Effects", "InDoubt", "Lookup", "Steps"]
