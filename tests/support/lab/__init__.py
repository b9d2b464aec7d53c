"""Sample results of the fault lab, and assertions about real ones."""
