"""Child processes that the lab can pause at named points, freeze and kill."""

from pillarbox_lab.processes.launcher import Launcher, modules_for
from pillarbox_lab.processes.process import Process, Reached

__all__ = ["Launcher", "Process", "Reached", "modules_for"]
