"""Run `pillarbox` commands against a sample application, and reproduce incidents for them to diagnose."""
