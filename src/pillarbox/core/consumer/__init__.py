"""Read events from a broker and call their handlers. ``scheduling/workflow.py`` shows the steps for each message."""
