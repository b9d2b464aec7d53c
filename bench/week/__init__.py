"""The application and the history that `python -m bench week` measures."""
