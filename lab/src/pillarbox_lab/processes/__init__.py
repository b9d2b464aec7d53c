"""The lab's processes: forked from one, talked to at named points, frozen, killed."""

from pillarbox_lab.processes.launcher import Launcher, modules_for
from pillarbox_lab.processes.process import Process, Reached

__all__ = ["Launcher", "Process", "Reached", "modules_for"]
